"""The things that users can make large, each with a workload that stores rounds of them."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple

from timeball.bench.growth.session import QUEUE, Json, Refused, Session
from timeball.bench.harness.console import WorkloadFailed
from timeball.client.messages import MAX_ERROR_MESSAGE, MAX_PAYLOAD_BYTES

ITEMS: Final = 50
"""Values in one round, unless the dimension has its own number. They fit one request."""
ROUNDS: Final = 20
_LARGEST: Final = MAX_PAYLOAD_BYTES - 100
"""Leaves room for the job's number."""
_FAILURES: Final = 4
_CLAIM: Final = 500
_WAIT_MS: Final = 10_000
_OBJECT_BYTES: Final = len('{"id":1000,"v":"abcdefg"},')


class ByteLoad:
    """Stores values of `size` bytes, and remembers what the cluster has acknowledged."""

    def __init__(self, session: Session, size: int, items: int = ITEMS) -> None:
        self.session = session
        self.size = size
        self.items = items
        self.acknowledged = 0
        self._waiting: dict[str, dict[int, Any]] = {}
        """The data of each job that has yet to be completed, by queue and number."""
        self._results: dict[str, Any] = {}
        """One result of each round, by execution id."""
        self._checkpoints: dict[str, list[str]] = {}
        """The acknowledged values, by execution id."""
        self._numbered = 0

    async def payloads(self) -> None:
        """Jobs with a long string, for which there is no worker."""
        await self._create(self._new_queue(), "p" * self.size)

    async def claim_size(self) -> None:
        """Jobs with many small objects, in one queue, so that a claim asks for hundreds."""
        count = self.size // _OBJECT_BYTES
        await self._create(QUEUE, [{"id": 1000 + at, "v": "abcdefg"} for at in range(count)])

    async def results(self) -> None:
        """Jobs that succeed with a long string."""
        queue = self._new_queue()
        await self._create(queue, None)
        await self._succeed(
            queue, await self.session.claim_many(self.items, queue), "r" * self.size
        )

    async def errors(self) -> None:
        """Jobs that fail several times with a long message and backtrace, and wait for a retry."""
        message = "m" * min(self.size // 5, MAX_ERROR_MESSAGE)
        await self._fail_often(message=message, backtrace="b" * (self.size - len(message)))

    async def output(self) -> None:
        """Jobs that fail several times with long output, and wait for a retry."""
        await self._fail_often(output="o" * self.size)

    async def workflow_results(self) -> None:
        """A workflow whose steps succeed with a long string, and whose last step waits."""
        queue = self._new_queue()
        steps = {f"s{at}": self._job(queue, None) for at in range(self.items)}
        # While this step has not run, the workflow is unfinished and keeps its steps' results.
        steps["last"] = {**self._job(f"{queue}-last", None), "after": list(steps)}
        await self.session.request("POST", "/v1/workflows", {"steps": steps})
        for step in steps.values():
            self._acknowledge(step)
        await self._succeed(
            queue, await self.session.claim_many(self.items, queue), "w" * self.size
        )

    async def checkpoints(self) -> None:
        """One job that stores a long string in each of its checkpoints, and suspends."""
        queue = self._new_queue()
        value = "c" * self.size
        await self._create(queue, None, count=1)
        held = await self.session.claim_many(1, queue)
        stored = self._checkpoints[held[0]["execution_id"]] = []
        for at in range(self.items):
            accepted = await self.session.report("checkpoint", held, name=f"c{at}", value=value)
            # A full cluster may refuse a checkpoint. Only the accepted ones must survive.
            stored += [value] * len(accepted)
        # The job is due again at once, so that `drain` can claim it and read its checkpoints.
        await self.session.report("suspend", held, delay_ms=0)

    async def drain(self) -> int:
        """Complete everything. Return how many acknowledged jobs and results are lost or wrong."""
        lost = 0
        # The results are read first: the completions below could push them out of retention.
        for execution_id, result in self._results.items():
            stored = await self.session.request("GET", f"/v1/executions/{execution_id}")
            if stored["result"] != result:
                lost += 1
        for queue, waiting in self._waiting.items():
            while waiting and (held := await self._claim(queue, _CLAIM)):
                for one in held:
                    number = one["payload"]["n"]
                    if number not in waiting or waiting[number] != one["payload"]["data"]:
                        lost += 1
                    if stored := self._checkpoints.get(one["execution_id"]):
                        if [each["value"] for each in one["durable"]["checkpoints"]] != stored:
                            lost += 1
                await self._succeed(queue, held, None)
            lost += len(waiting)
        return lost

    def _new_queue(self) -> str:
        # A round claims exactly its own jobs, so it needs a queue without those of earlier rounds.
        return f"{QUEUE}-{self._numbered}"

    def _job(self, queue: str, data: Any) -> Json:
        self._numbered += 1
        return {"queue": queue, "payload": {"n": self._numbered, "data": data}}

    def _acknowledge(self, job: Json) -> None:
        self._waiting.setdefault(job["queue"], {})[job["payload"]["n"]] = job["payload"]["data"]
        self.acknowledged += 1

    async def _create(self, queue: str, data: Any, count: int = 0) -> None:
        jobs = [self._job(queue, data) for _ in range(count or self.items)]
        created = await self.session.request("POST", "/v1/jobs/batch", {"jobs": jobs})
        # A batch may be accepted in part. `drain` must know those jobs, so the error comes last.
        rejection = ""
        for job, result in zip(jobs, created["results"], strict=True):
            if result["status"] == "created":
                self._acknowledge(job)
            else:
                rejection = result["problem"]["detail"]
        if rejection:
            raise Refused(rejection)

    async def _claim(self, queue: str, count: int) -> list[Json]:
        body = {"queue": queue, "worker": "w", "max_executions": count, "wait_ms": _WAIT_MS}
        held: list[Json] = (await self.session.request("POST", "/v1/claims", body))["executions"]
        return held

    async def _succeed(self, queue: str, held: Sequence[Json], result: str | None) -> None:
        accepted = await self.session.report("complete", held, result=result)
        for one in accepted:
            self._waiting[queue].pop(one["payload"]["n"], None)
        if accepted and result is not None:
            self._results[accepted[0]["execution_id"]] = result

    async def _fail_often(self, **fields: str) -> None:
        queue = self._new_queue()
        await self._create(queue, None)
        for _ in range(_FAILURES):
            held = await self.session.claim_many(self.items, queue)
            await self.session.report("fail", held, error_type="Error", retry_after_ms=0, **fields)


class ByteDimension(NamedTuple):
    """One round of a workload, and the largest size of its values."""

    one_round: Callable[[ByteLoad], Awaitable[None]]
    max_size: int
    items: int = ITEMS
    rounds: int = ROUNDS

    async def workload(self, session: Session, size: int) -> None:
        """Store values of this size, and drain them, for `timeball bench growth`."""
        load = ByteLoad(session, size, self.items)
        for _ in range(self.rounds):
            await self.one_round(load)
        await session.observe()
        if lost := await load.drain():
            raise WorkloadFailed(f"{lost} acknowledged jobs or results were lost")


BYTE_DIMENSIONS: Final = {
    "payloads": ByteDimension(ByteLoad.payloads, 65_000),
    "results": ByteDimension(ByteLoad.results, 65_000),
    "errors": ByteDimension(ByteLoad.errors, 10_000),
    "output": ByteDimension(ByteLoad.output, 8_000),
    "workflow-results": ByteDimension(ByteLoad.workflow_results, 65_000),
    "claim-size": ByteDimension(ByteLoad.claim_size, 65_000),
    "large-payloads": ByteDimension(ByteLoad.payloads, _LARGEST, items=3),
    "large-objects": ByteDimension(ByteLoad.claim_size, _LARGEST, items=3),
    "large-results": ByteDimension(ByteLoad.results, _LARGEST, items=3),
    "large-workflow-results": ByteDimension(ByteLoad.workflow_results, _LARGEST, items=3),
    "large-checkpoints": ByteDimension(ByteLoad.checkpoints, _LARGEST, items=15, rounds=4),
}
