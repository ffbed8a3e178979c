"""A call by name agrees with `enqueue`, for drawn annotations and values.

An example is one annotation, with several calls in each direction. `BY_NAME_SEEDS=0:5000` runs the
examples of these seeds.
"""

import os
import re
from collections import Counter
from contextlib import suppress
from datetime import timedelta
from random import Random

import msgspec
import pytest

from support.auth_nodes import ADMIN, AuthNodes
from support.drawn_types import Drawn, Types
from support.raft_harness import virtual
from timeball.client import App, Debounce, Limit
from timeball.client.errors import InvalidRequest
from timeball.client.messages import TaskDeclarations
from timeball.client.tasks.arguments import InvalidArguments
from timeball.client.tasks.declarations import task_declarations
from timeball.client.tasks.envelope import envelope_of
from timeball.client.values.plain import have_equal_parts

SEEDS = range(*map(int, os.environ.get("BY_NAME_SEEDS", "0:100").split(":")))
DAY = timedelta(days=1)


def task_for(drawn: Drawn, random: Random, name: str):
    """Return a task whose debounce, limits or batches read a part of its argument, if they can."""

    def run(größe): ...

    app, inner = App("drawn", version="1"), random.choice(drawn.paths)
    # As a batch's key, equal records differ in Python too: msgspec may omit their defaults.
    is_record = inner.endswith(".one") and re.search(".(dataclass|struct)", drawn.text)
    if inner and random.random() < 0.3 and not is_record:
        run.__annotations__ = {"größe": list[drawn.kind]}
        return app.batch(name=name, size=5, wait=DAY, per=inner[1:])(run)
    run.__annotations__, limits = {"größe": drawn.kind}, []
    for limit in (Limit("key").per(f"größe{inner}"), Limit("cost").cost(f"größe{inner}")):
        with suppress(TypeError, ValueError, InvalidRequest):
            limit.use({"größe": drawn.value()})
            if "timedelta64" not in drawn.text:  # which numpy registers as an integer
                limits.append(limit)
    debounce = Debounce(delay=DAY, per=f"größe{random.choice(drawn.paths)}")
    return app.task(name=name, limits=limits, debounce=debounce)(run)


class Example:
    """Calls one task on a real node, and decodes the stored jobs as its worker does."""

    def __init__(self, nodes, client, task, counts):
        self.nodes, self.client, self.task, self.counts = nodes, client, task, counts
        self.job_ids = set()

    async def cancel_jobs(self):
        """Otherwise a call would join the debounced job that has its spelling."""
        while self.job_ids:
            await self.client.cancel(self.job_ids.pop())

    def stored(self, job_id):
        self.job_ids.add(job_id)
        job = self.nodes.nodes["a"].group.state.job(int(job_id))
        return envelope_of(msgspec.msgpack.decode(job.payload)), job.options

    async def enqueue(self, make_value):
        try:
            job = await self.task.submit(self.client, make_value())
        except TypeError, ValueError, InvalidRequest:
            return None
        return self.stored(job.job_id)

    async def by_name(self, args):
        target = f"/v1/tasks/{self.task.name}/jobs"
        reply = await self.nodes.ask(ADMIN, "POST", target, {"args": args})
        assert reply.status in (200, 201, 400), reply
        return reply

    def received(self, args):
        return self.task.arguments(args)["größe"]

    async def check_sent(self, make_value):
        """What `enqueue` sends is accepted, with the same value and debounce."""
        if (sent := await self.enqueue(make_value)) is None:
            return
        call, options = sent
        value, reply = self.received(call.args), await self.by_name(call.args)
        assert reply.status != 400, (call.args, reply.body["detail"])
        named_call, named_options = self.stored(reply.body["job_id"])
        assert_same(value, self.received(named_call.args))
        if not any(hint[0].startswith("as:") for hint in call.types):  # JSON names no union member
            assert named_options.debounce == options.debounce, (call, named_call)
        await self.cancel_jobs()
        named_call, named_options = self.stored((await self.by_name(call.args)).body["job_id"])
        await self.check_options(self.received(named_call.args), named_call, named_options)
        self.counts["sent"] += 1

    async def check_options(self, value, call, options):
        if (sent := await self.enqueue(lambda: value)) is not None:
            assert sent[1] == options, (call, sent[0], options.batch, sent[1].batch)
            self.counts["compared"] += 1
        await self.cancel_jobs()

    async def check_written(self, written):
        """What is accepted runs, and gets the options that `enqueue` gives to its value."""
        reply = await self.by_name(args := {"größe": written})
        if reply.status == 400:
            self.counts["refused"] += 1
            return
        call, options = self.stored(reply.body["job_id"])
        value = self.received(call.args)
        if call.args != args:
            self.counts["respelled"] += 1
            with suppress(InvalidArguments):  # only the node reads 6.0 as an integer
                assert_same(self.received(args), value)
        await self.check_options(value, call, options)
        self.counts["accepted"] += 1


def assert_same(one, other):
    assert have_equal_parts(one, other), (one, other)


async def check(nodes, client, seed, counts):
    random, task = Random(seed), None
    while task is None:
        with suppress(TypeError):  # no task can have this annotation
            drawn = Types(random).draw(random.choice([0, 1, 1, 2, 2, 3]))
            task = task_for(drawn, random, "drawn")
    try:
        await client.declare_tasks(TaskDeclarations(tuple(task_declarations([task])), force=True))
        example = Example(nodes, client, task, counts)
        for _ in range(2):
            await example.check_sent(drawn.value)
        for _ in range(4):
            await example.check_written(drawn.written())
    except Exception as error:
        error.add_note(f"BY_NAME_SEEDS={seed}:{seed + 1} draws {drawn.text}")
        raise


@pytest.mark.filterwarnings("ignore:.*`ReadOnly`.*Pydantic")
@virtual
async def test_a_call_by_name_agrees_with_enqueue():
    nodes, counts = await AuthNodes().start(), Counter()
    client = nodes.client()
    for seed in SEEDS:
        await check(nodes, client, seed, counts)
    print(dict(counts))
    assert (
        min(counts[each] for each in ("sent", "accepted", "refused", "compared")) >= len(SEEDS) // 2
    )
    assert counts["respelled"] >= len(SEEDS) // 20
