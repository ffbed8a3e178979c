"""The things that users can multiply, each with a workload of `count` of them."""

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from timeball.bench.growth.session import QUEUE, Session


async def queues(session: Session, count: int) -> None:
    """One job in each queue, all due together; the queues are listed, then drained."""
    each = [{"queue": f"tenant-{number}"} for number in range(count)]
    await session.come_due_together(each)
    await session.read_pages("/v1/queues?limit=100")
    await session.claim_each(each)


async def requires(session: Session, count: int) -> None:
    """One job for each host, in one queue; each host claims its own."""
    await session.come_due_together([{"requires": _host(number)} for number in range(count)])
    await session.claim_each([{"tags": _host(number)} for number in range(count)])


async def concurrency_keys(session: Session, count: int) -> None:
    """Two jobs for each key, one at a time, so that the second is held back; then both."""
    keys = [{"concurrency_key": f"account-{number}"} for number in range(count)]
    await session.come_due_together(keys + keys)
    held = await session.claim_many(count)
    # 0 is the lowest priority, so this job is ordered after all those that are held back.
    await session.create([{"priority": 0}])
    held += await session.claim_many(1)  # it is found behind all that are held back
    await session.observe()
    await session.request("PATCH", f"/v1/queues/{QUEUE}", {"max_concurrency_per_key": 2})
    await session.complete(held + await session.claim_many(count))


async def limit_keys(session: Session, count: int) -> None:
    """Two jobs for each key of a named limit; the second waits until the limit is raised."""
    path = "/v1/limits/tenant"
    # The rate lets both jobs start. Its long period keeps every key in the limit's state.
    rate = {"executions": 2, "per_ms": 3_600_000}
    await session.request("PATCH", path, {"max_concurrency": 1, "rate_limit": rate})
    keys = [{"limits": [{"name": "tenant", "key": f"t-{number}"}]} for number in range(count)]
    await session.come_due_together(keys + keys)
    held = await session.claim_many(count)
    await session.observe()
    await session.request("GET", f"{path}/keys")
    await session.request("PATCH", path, {"max_concurrency": 2})
    await session.complete(held + await session.claim_many(count))


async def serial_limit_keys(session: Session, count: int) -> None:
    """Jobs of one concurrency key run one at a time, each with its own key of a named limit."""
    await session.request("PATCH", "/v1/limits/user", {"max_concurrency": 1})
    uses = [{"name": "user", "key": f"u-{number}"} for number in range(count)]
    await session.come_due_together([{"concurrency_key": "one", "limits": [use]} for use in uses])
    for _ in range(count):
        await session.complete(await session.claim(max_executions=10))


async def partition_keys(session: Session, count: int) -> None:
    """One job for each key."""
    await session.come_due_together([{"partition_key": f"t-{number}"} for number in range(count)])
    await session.complete(await session.claim_many(count))


async def tags(session: Session, count: int) -> None:
    """One job for each tag; one of them is searched for."""
    await session.come_due_together([{"tags": [f"order-{number}"]} for number in range(count)])
    await session.read_pages("/v1/jobs?tag=order-0")
    await session.complete(await session.claim_many(count))


async def workers(session: Session, count: int) -> None:
    """Workers wait, each with a tag of its own. As many others are set to quiet; then each
    gets a job that only it can run, the last in line first."""

    async def meanwhile() -> None:
        await session.post_each([f"/v1/workers/old-{number}/quiet" for number in range(count)])
        # This order is the worst case for a leader that searches the waiting claims in turn.
        await session.create([{"requires": _host(number)} for number in reversed(range(count))])

    claims = [{"worker": f"new-{number}", "tags": _host(number)} for number in range(count)]
    await session.serve_waiting(claims, meanwhile)


async def waiting_claims(session: Session, count: int) -> None:
    """Claims wait in one queue, until a job for each comes due."""
    await session.serve_waiting([{}] * count, lambda: session.come_due_together([{}] * count))


async def recurring_jobs(session: Session, count: int) -> None:
    """Recurring jobs that fire at the same time, and plan their next occurrences."""
    await session.come_due_together([{}] * count, recurring=True)
    await session.complete(await session.claim_many(count))


def _host(number: int) -> list[str]:
    # All hosts share one tag, so an index by that tag alone would not narrow the search.
    return ["gpu", f"host-{number}"]


class Dimension(NamedTuple):
    """A workload, and the larger of the two counts that it is measured with by default."""

    workload: Callable[[Session, int], Awaitable[None]]
    default_count: int
    max_cpu_ratio: float | None = None
    """A stricter bound on the growth of its CPU time than the default one."""


DIMENSIONS: Final = {
    "queues": Dimension(queues, 10_000),
    "requires": Dimension(requires, 10_000),
    "concurrency-keys": Dimension(concurrency_keys, 20_000),
    "limit-keys": Dimension(limit_keys, 100_000),
    "serial-limit-keys": Dimension(serial_limit_keys, 9_000, max_cpu_ratio=12.0),
    "partition-keys": Dimension(partition_keys, 50_000),
    "tags": Dimension(tags, 50_000),
    "workers": Dimension(workers, 5_000),
    "waiting-claims": Dimension(waiting_claims, 9_000),
    "recurring-jobs": Dimension(recurring_jobs, 20_000),
}
