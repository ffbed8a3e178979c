"""The steps that workloads are made of, as plain HTTP requests to a leader."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final

import msgspec

from timeball.bench.harness.console import WorkloadFailed
from timeball.client.messages import MAX_BATCH

type Json = dict[str, Any]
type Send = Callable[[str, str, bytes], Awaitable[tuple[int, bytes]]]
"""Method, path and JSON body to status and body."""

QUEUE: Final = "growth"
IN_FLIGHT: Final = 100
"""Requests at a time, where a workload makes one for each item."""
_CLAIMS_PER_WAVE: Final = 500
"""Waiting claims opened together: less than the listen backlog of a node."""
_POLL_S: Final = 0.1
_MAX_MS: Final = 60_000


class Refused(WorkloadFailed):
    """The cluster has no capacity for new work."""


class Session:
    """One workload's access to the leader."""

    def __init__(self, send: Send, now_ms: Callable[[], int]) -> None:
        # These are arguments because tests/project/count_work.py runs the workloads without
        # sockets.
        self.send = send
        self.now_ms = now_ms
        self.late = False
        """Whether jobs that were to come due together were still being created by then."""

    async def request(self, method: str, path: str, body: Json | None = None) -> Any:
        """Return the decoded response. Retry on backpressure, and fail on any other error."""
        encoded = b"" if body is None else msgspec.json.encode(body)
        while True:
            status, response = await self.send(method, path, encoded)
            if status < 300:
                return response if path == "/metrics" else msgspec.json.decode(response)
            # A 429 is a limit such as the memory budget, which `bench capacity` expects. An
            # overload passes by itself, and is retried.
            if status == 429:
                raise Refused(msgspec.json.decode(response)["detail"])
            if status != 503 or b"overloaded" not in response:
                raise WorkloadFailed(f"{method} {path}: {status} {response[:300].decode()}")
            await asyncio.sleep(_POLL_S)

    async def create(self, jobs: Sequence[Json]) -> None:
        """Create jobs, in the queue `QUEUE` unless they name another."""
        for start in range(0, len(jobs), MAX_BATCH):
            batch = [{"queue": QUEUE, **job} for job in jobs[start : start + MAX_BATCH]]
            created = await self.request("POST", "/v1/jobs/batch", {"jobs": batch})
            for result in created["results"]:
                if result["status"] != "created":
                    raise WorkloadFailed(f"a job was refused: {result['problem']['detail']}")

    async def come_due_together(self, jobs: Sequence[Json], *, recurring: bool = False) -> None:
        """Create jobs with one due time, wait for it, and read what an operator reads."""
        # The lead allows for 8 creates a millisecond, or 4 of schedules. `late` fails a slower run.
        due_ms = self.now_ms() + 500 + len(jobs) // (4 if recurring else 8)
        schedule: Json = {"type": "at", "time": due_ms}
        if recurring:
            schedule = {"type": "every", "interval_ms": 3_600_000, "anchor": due_ms}
        await self.create([{**job, "schedule": schedule} for job in jobs])
        self.late |= self.now_ms() >= due_ms
        await asyncio.sleep(max(due_ms - self.now_ms(), 0) / 1000 + _POLL_S)
        await self.observe()

    async def observe(self) -> None:
        """Scrape the metrics, and read the cluster view."""
        await self.request("GET", "/metrics")
        await self.request("GET", "/v1/cluster")

    async def read_pages(self, path: str) -> None:
        """Follow the cursors of a list to its end; `path` has a query."""
        page = await self.request("GET", path)
        while page["cursor"] is not None:
            page = await self.request("GET", f"{path}&cursor={page['cursor']}")

    async def claim(self, **fields: Any) -> list[Json]:
        """Claim at least one execution."""
        body = {"queue": QUEUE, "worker": "w", "wait_ms": _MAX_MS, "lease_ms": _MAX_MS}
        claimed = await self.request("POST", "/v1/claims", body | fields)
        deliveries: list[Json] = claimed["executions"]
        # Workloads claim only what they have created, so an empty response is a failure.
        if not deliveries:
            raise WorkloadFailed(f"a claim got nothing, although work was due: {fields}")
        return deliveries

    async def claim_many(self, count: int, queue: str = QUEUE) -> list[Json]:
        """Claim exactly `count` executions, in large claims."""
        held: list[Json] = []
        while len(held) < count:
            held += await self.claim(queue=queue, max_executions=min(count - len(held), MAX_BATCH))
        return held

    async def complete(self, held: Sequence[Json]) -> None:
        for start in range(0, len(held), MAX_BATCH):
            await self.report("complete", held[start : start + MAX_BATCH])

    async def report(self, verb: str, held: Sequence[Json], **fields: Any) -> list[Json]:
        """Return the deliveries whose report was accepted."""
        items = [{"execution_id": o["execution_id"], "token": o["token"], **fields} for o in held]
        reports = await self.request("POST", f"/v1/executions/{verb}", {"items": items})
        verdicts = [report["verdict"] for report in reports["results"]]
        return [one for one, verdict in zip(held, verdicts, strict=True) if verdict == "accepted"]

    async def claim_each(self, claims: Sequence[Json]) -> None:
        """Make each claim, `IN_FLIGHT` at a time, and complete what they get."""
        for start in range(0, len(claims), IN_FLIGHT):
            wave = claims[start : start + IN_FLIGHT]
            await self.complete(await _deliveries([self.claim(**one) for one in wave]))

    async def post_each(self, paths: Sequence[str]) -> None:
        """POST to each path, `IN_FLIGHT` at a time."""
        for start in range(0, len(paths), IN_FLIGHT):
            wave = paths[start : start + IN_FLIGHT]
            await asyncio.gather(*(self.request("POST", path) for path in wave))

    async def serve_waiting(
        self, claims: Sequence[Json], meanwhile: Callable[[], Awaitable[None]]
    ) -> None:
        """Open all claims, run `meanwhile` to create their work, then complete it."""
        waiting: list[asyncio.Task[list[Json]]] = []
        async with asyncio.TaskGroup() as tasks:
            for start in range(0, len(claims), _CLAIMS_PER_WAVE):
                wave = claims[start : start + _CLAIMS_PER_WAVE]
                waiting += [tasks.create_task(self.claim(**one)) for one in wave]
                # The next wave waits for this one, and all claims must wait before their work
                # exists.
                while await self._waiting_claims() < len(waiting):  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)
            await self.observe()
            await meanwhile()
        await self.complete(await _deliveries(waiting))

    async def _waiting_claims(self) -> int:
        queue = await self.request("GET", f"/v1/queues/{QUEUE}")
        return queue["waiting_claims"] or 0


async def _deliveries(claims: Iterable[Awaitable[list[Json]]]) -> list[Json]:
    return [one for deliveries in await asyncio.gather(*claims) for one in deliveries]
