"""The largest record of a durable task reaches a node that copies the archive."""

import asyncio
import contextlib
import random

import pytest

from support.archive.durable_runs import Run
from support.raft_harness import virtual
from timeball.client import Conflict


@pytest.mark.slow
@virtual
async def test_a_full_table_and_mailbox_are_copied(history_nodes):
    rng = random.Random(0)
    nodes = history_nodes("abc")
    client = await nodes.ready()
    for _ in range(12):  # they share the piece
        await (await Run.start(client)).complete(rng.randbytes(65_000))
    run = await Run.start(client, payload=rng.randbytes(1_048_000))
    for number in range(16):
        assert (await run.write(f"c{number}", value=rng.randbytes(1_048_000))).verdict == "accepted"
    with contextlib.suppress(Conflict):
        while True:
            await client.send_message(run.id, "m", [rng.getrandbits(63) for _ in range(7_200)])
    await run.complete(rng.randbytes(1_048_000))
    await nodes.run(20)
    await nodes.compact()
    wiped = nodes.others(await nodes.serving())[0]
    nodes.wipe(wiped)
    await nodes.start(wiped)
    await asyncio.sleep(10)

    copied = await nodes.client(wiped).execution(run.id)
    assert (copied.checkpoints, copied.unread_messages) == (16, 64)
