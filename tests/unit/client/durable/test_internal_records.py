"""Users see their own steps, and Timeball's records in words or not at all."""

import asyncio
import re
from pathlib import Path

from support.tasks.replays import HOUR, started
from timeball.client.cli.commands.checkpoints import format_stored, read_stored
from timeball.client.cli.execution_views import describe_waits


async def three_branches(run):
    async def branch(name):
        await run.checkpoint(f"{name} 1", asyncio.sleep, 0.5)
        await run.checkpoint(f"{name} 2", asyncio.sleep, 0.25)

    await run.patched("p1")
    await asyncio.gather(*map(branch, "abc"))


async def test_only_the_steps_of_a_task_count_as_checkpoints():
    async with started(three_branches) as execution:
        await execution.result()
        view, client = await execution.view(), execution.client
        assert view.checkpoints == 6
        assert len([x async for x in client.checkpoints(view.execution_id)]) == (
            6 + view.internal_records
        )
        continued = await client.continue_execution(view.execution_id)
        assert (await client.execution(continued.execution_id)).continued_from == view.execution_id


async def test_the_command_line_shows_records_in_words():
    async def body(run):
        await three_branches(run)
        async with run.timeout("signing", HOUR):
            await run.receive("signature")

    async with started(body) as execution:
        await asyncio.sleep(10)
        view = await execution.view()
        [table] = format_stored(await read_stored(execution.client, view))
    assert "$" not in table
    assert "patch 'p1': new code" in table
    assert describe_waits(view.waiting_for).startswith("time limit 'signing' until")


def test_workers_name_their_records_only_in_the_declaration():
    client = Path(__file__).resolve().parents[4] / "client"
    files = [x for part in ("durable", "handlers", "agents") for x in (client / part).rglob("*.py")]
    assert files
    assert not [x.name for x in files if re.search(r'"\$[a-z]+-', x.read_text())]
