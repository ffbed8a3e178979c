"""Counts the lines that a leader executes for workloads: `count_work.py 100,1000 NAME...`.

Prints, for each name and count, the lines in all and the most in one event loop iteration. The
node runs in virtual time, without sockets or disk, and interpreted: compiled code reports no lines.
"""

import asyncio
import contextlib
import json
import sys

from support.sim import interpreted as sim_interpreted

sim_interpreted.install()

from cost.leader_load import START_MS, make_leader  # noqa: E402
from timeball.bench.growth.dimensions import DIMENSIONS  # noqa: E402
from timeball.bench.growth.session import QUEUE, Session  # noqa: E402
from timeball.client.testing.virtual_time import VirtualTime  # noqa: E402
from timeball.cluster.http.messages import Request  # noqa: E402


class Lines:
    """The lines executed in the server's modules."""

    def __init__(self):
        self.total = self.longest_iteration = self._iteration_began = 0

    def count_from_here(self):
        self.total = self.longest_iteration = self._iteration_began = 0
        sys.settrace(self._call)

    def _call(self, frame, _event, _argument):
        code = frame.f_code
        if code.co_name == "_run_once":
            self.longest_iteration = max(self.longest_iteration, self.total - self._iteration_began)
            self._iteration_began = self.total
        module = frame.f_globals.get("__name__") or ""
        return self._line if module.startswith(("timeball.cluster", "timeball.wheel")) else None

    def _line(self, _frame, _event, _argument):
        self.total += 1
        return self._line


LINES = Lines()


@contextlib.contextmanager
def not_counted():
    sys.settrace(None)
    yield
    LINES.count_from_here()


def with_queues(read):
    async def workload(session, count, node):
        with not_counted():
            await session.come_due_together([{"queue": f"q{number}"} for number in range(count)])
        await read(session, node)

    return workload


async def take_over(_session, node):
    node.group.dispatcher.start(node.group.consensus.term)
    await asyncio.sleep(1)
    assert node.group.dispatcher.ready_depth("q0") == 1


async def due_together(session, count, node):
    with not_counted():
        schedule = {"type": "at", "time": session.now_ms() + 60_000}
        await session.create([{"queue": f"q{n}", "schedule": schedule} for n in range(count)])
    await asyncio.sleep(61)
    assert node.group.dispatcher.ready_depth(f"q{count - 1}") == 1


async def held_back_keys(session, count, _node):
    """A scrape, while all but one job of each key is held back."""
    with not_counted():
        await session.request("PATCH", f"/v1/queues/{QUEUE}", {"max_concurrency_per_key": 1})
        keys = [{"concurrency_key": f"k{number}"} for number in range(count)]
        await session.create([*keys, *keys, {"priority": 0}])
        await session.claim_many(count + 1)
    await session.observe()


async def one_worker_for_all_sets(session, count, _node):
    """Every job requires another combination of tags, and one worker satisfies them all."""
    tags = [f"t{bit}" for bit in range(12)]
    sets = [[tag for bit, tag in enumerate(tags) if number >> bit & 1] for number in range(count)]
    await session.create([{"requires": requires} for requires in sets])
    await session.claim_each([{"tags": tags}] * count)


async def cancelled_backfill(session, count, _node):
    """A job whose occurrences run one at a time is cancelled while `count` of them wait."""
    with not_counted():
        schedule = {"type": "every", "interval_ms": 1_000, "anchor": 1_000, "overlap": "buffer_one"}
        created = await session.request("POST", "/v1/jobs", {"schedule": schedule})
        path = f"/v1/jobs/{created['job_id']}"
        span = {"start": START_MS - count * 1_000, "until": START_MS - 1}
        await session.request("POST", f"{path}/backfill", span)
    await session.request("POST", f"{path}/cancel")


def long_backfill(**options):
    """The same 150 backfilled runs and 5 scheduled ones, while `count` backfilled runs wait."""

    async def workload(session, count, _node):
        with not_counted():
            schedule = {"type": "every", "interval_ms": 1_000, "anchor": 1_000, "overlap": "skip"}
            job = await session.request("POST", "/v1/jobs", {"queue": QUEUE, "schedule": schedule})
            for done in range(0, count, 1_000):
                start_ms = START_MS - (count - done) * 1_000
                span = {"start": start_ms, "until": min(start_ms + 999_999, START_MS - 1)}
                await session.request("POST", f"/v1/jobs/{job['job_id']}/backfill", span | options)
            await asyncio.sleep(0.1)
        for _ in range(155):
            await session.complete(await session.claim())
            await asyncio.sleep(0.03)

    return workload


def without_node(workload):
    return lambda session, count, _node: workload(session, count)


WORKLOADS = {
    **{name: without_node(dimension.workload) for name, dimension in DIMENSIONS.items()},
    "scrape": with_queues(lambda session, _: session.request("GET", "/metrics")),
    "list": with_queues(lambda session, _: session.request("GET", "/v1/queues?limit=10")),
    "digest": with_queues(lambda session, _: session.request("GET", "/v1/cluster?digest=true")),
    "take-over": with_queues(take_over),
    "due-together": due_together,
    "held-back-keys": held_back_keys,
    "one-worker-for-all-sets": one_worker_for_all_sets,
    "cancelled-backfill": cancelled_backfill,
    "long-backfill": long_backfill(),
    "long-backfill-at-once": long_backfill(at_once=3),
}


async def run(workload, count):
    virtual = VirtualTime(START_MS, max_freeze_s=5.0)
    node = make_leader(lambda: virtual.now_ms)
    await node.group.consensus.start()
    await asyncio.sleep(0.1)

    async def send(method, target, body):
        path, _, query = target.partition("?")
        headers = {"content-type": "application/json"}
        request = Request(method=method, path=path, query=query, headers=headers, body=body)
        response = await node.application.handle(request)
        return response.status, response.body

    LINES.count_from_here()
    await workload(Session(send, lambda: virtual.now_ms), count, node)
    await virtual.rest()
    sys.settrace(None)
    return {"total": LINES.total, "longest_iteration": LINES.longest_iteration}


if __name__ == "__main__":
    counts, names = [int(count) for count in sys.argv[1].split(",")], sys.argv[2:]
    work = {name: [asyncio.run(run(WORKLOADS[name], count)) for count in counts] for name in names}
    print(json.dumps(work))
