"""The asynchronous client: every request of the protocol as a typed method."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing
from random import Random
from typing import Any, Unpack

import msgspec

from timeball.client import messages
from timeball.client.api.base import DEFAULT_URLS, Transport, loop_ms, read_call, segment
from timeball.client.api.batching import CreateBatcher
from timeball.client.api.dead_letters import DeadLetterCalls
from timeball.client.api.environment import Environment
from timeball.client.api.job_keywords import CreateKeywords, as_tags, job_fields, shows_keywords
from timeball.client.api.queues import QueueCalls
from timeball.client.api.timetables import TimetableCalls
from timeball.client.api.workers import WorkerCalls
from timeball.client.errors import TimeballError
from timeball.client.messages import Consistency, NewJob
from timeball.client.middleware import CreateMiddleware, around_create_many, chain
from timeball.client.times import Duration, Time, duration_ms
from timeball.client.transport.failover import Backoff
from timeball.client.transport.flow import Call, Lane, Repeat, encode_request, in_batches, pausing
from timeball.client.transport.long_polls import LongPolls
from timeball.client.transport.scopes import PerLoop, PerProcess
from timeball.client.transport.sse import EventFollower, stream_query

MAX_WAIT_S = 20
"""Of one request: what a node may be silent for before another is asked."""


class Client(DeadLetterCalls, QueueCalls, TimetableCalls, WorkerCalls):
    """A client of one cluster. Any node serves any request; the client finds one that does.

    Every write carries a request id made here, or a fencing token, so an attempt whose outcome
    is unknown is repeated on another node without a second effect.
    `timeout_ms` bounds a call with all its attempts, `attempt_timeout_ms` one attempt; time
    that a claim asks the node to wait comes on top. Calls raise the exceptions of
    `timeball.client.errors`: `Unavailable` and `Overloaded` when certainly nothing happened,
    `OutcomeUnknown` when something may have.

    Any node serves reads. A read shows everything that this client has written or read before:
    `seen_index` is the highest log position that it has seen, and a node that is behind catches
    up first. `read_your_writes=False` accepts older state instead. A read with
    `consistency="strong"` also shows what was acknowledged to any other client before it began;
    one with `min_index` shows what was written up to that position.

    `connections` limits the requests in flight. Heartbeats and reports have a second allowance
    of that size, and long polls (`wait`, a claim with `wait_ms`) count against neither.

    `gather_creates_ms` sends creates that come within so many milliseconds as one request: for
    programs that call `create` concurrently. Each call has its own answer; one that brings a
    request id is sent alone. `middleware` is called around each `create`, the first outermost.

    Use as ``async with Client(urls) as client``, or call `close`. Several event loops, threads
    and forked processes may share a client: each loop gets its own connections.
    """

    def __init__(
        self,
        urls: Sequence[str] | str = DEFAULT_URLS,
        *,
        timeout_ms: Duration = 30_000,
        attempt_timeout_ms: Duration = 5_000,
        connections: int = 100,
        read_your_writes: bool = True,
        gather_creates_ms: Duration | None = None,
        middleware: Sequence[CreateMiddleware] = (),
        backoff: Backoff | None = None,
        rng: Random | None = None,
        now_ms: Callable[[], int] = loop_ms,
        transport: Transport | None = None,
        surroundings: Environment | None = None,
    ) -> None:
        super().__init__(
            urls,
            timeout_ms=timeout_ms,
            attempt_timeout_ms=attempt_timeout_ms,
            connections=connections,
            read_your_writes=read_your_writes,
            backoff=backoff,
            rng=rng,
            now_ms=now_ms,
            transport=transport,
            surroundings=surroundings,
        )
        self._middleware = tuple(middleware)
        self._long_polls = PerProcess(LongPolls)
        self._batchers: PerLoop[CreateBatcher] | None = None
        if gather_creates_ms is not None:
            gather_ms = duration_ms(gather_creates_ms, "gather_creates_ms")
            if not 0 <= gather_ms <= 1_000:
                raise ValueError(f"gather_creates_ms is 0 to 1000, got {gather_ms}")
            self._batchers = PerLoop(lambda: CreateBatcher(self._create_batch, gather_ms))

    async def close(self) -> None:
        """Send the creates that this loop has gathered, and close all connections."""
        if self._batchers is not None:
            await self._batchers.get().close()
        await super().close()

    # --- jobs --------------------------------------------------------------------------------

    @shows_keywords(CreateKeywords)
    async def create(
        self,
        *,
        payload: Any = None,
        request_id: str | None = None,
        **options: Unpack[CreateKeywords],
    ) -> messages.JobCreated:
        """Create one job; the fields are those of `NewJob` (`timeout_ms` bounds an attempt).

        Only workers that offer all that it `requires` get it; `tags` are for finding it. It is
        skipped when no attempt has begun by `expires_at` (ISO 8601 with an offset, or epoch
        milliseconds) or `expires_after_ms` after its nominal time; no retry begins then either.

        Raises `InvalidRequest` (naming the fields), `KeyReused`, `DuplicateJob` (only where
        `idempotency` asks for it), `Overloaded`.
        """
        fields = job_fields(options, CreateKeywords.__annotations__, "create()")
        job = NewJob(payload=payload, **fields)

        async def last(job: NewJob) -> messages.JobCreated:
            if self._batchers is not None and request_id is None:
                return await self._batchers.get().create(job)
            call = Call(
                "POST",
                "/v1/jobs",
                messages.JobCreated,
                encode_request(job),
                request_id or self.new_request_id(),
                repeat=Repeat.ALWAYS_SAFE,
            )
            return await self._call(call)

        return await chain(self._middleware, last)(job)

    async def create_many(self, jobs: Sequence[NewJob]) -> list[messages.JobCreated]:
        """Create any number of jobs, one result per job in order.

        More than fit one request are sent as several, one after the other: when a later one
        is refused, the jobs of the earlier ones exist, and a note on the exception says so.
        """
        return await chain(around_create_many(self._middleware), self._create_many)(jobs)

    async def _create_many(self, jobs: Sequence[NewJob]) -> list[messages.JobCreated]:
        results: list[messages.JobCreated] = []
        for batch in in_batches(jobs):
            try:
                results.extend(await self._create_batch(batch))
            except TimeballError as error:
                if results:
                    error.add_note(
                        f"The first {len(results)} jobs were answered before; "
                        f"positions in the error count from jobs[{len(results)}]."
                    )
                raise
        return results

    async def job(
        self, job_id: str, *, consistency: Consistency = "applied", min_index: int = 0
    ) -> messages.JobView:
        """Read a job. Raises `NotFound`."""
        fresh = self._freshness(consistency, min_index)
        return await self._get(f"/v1/jobs/{segment(job_id)}", messages.JobView, **fresh)

    async def jobs(
        self,
        *,
        queue: str | None = None,
        state: str | None = None,
        tag: str | None = None,
        created_after: Time | None = None,
        created_before: Time | None = None,
        page_size: int = 100,
        consistency: Consistency = "applied",
        min_index: int = 0,
    ) -> AsyncIterator[messages.JobView]:
        """Iterate over jobs, newest first, page by page. Raises `NotFound` for the queue.

        Those created at `created_after` or later, and before `created_before`, each an instant as
        text or epoch milliseconds. Each page is as fresh as asked for when it is read.
        """
        query = {
            "queue": queue,
            "state": state,
            "tag": tag,
            "created_after": created_after,
            "created_before": created_before,
            "limit": page_size,
        }
        cursor: str | None = None
        while True:
            fresh = self._freshness(consistency, min_index)
            page = await self._get("/v1/jobs", messages.JobList, **query, **fresh, cursor=cursor)
            for job in page.jobs:
                yield job
            if (cursor := page.cursor) is None:
                return

    async def cancel(self, job_id: str) -> messages.JobCancelled:
        """Cancel a job. Raises `NotFound`.

        When the answer to a first attempt was lost, the repeat may say "finished" for what
        the first one cancelled.
        """
        path = f"/v1/jobs/{segment(job_id)}/cancel"
        return await self._call(Call("POST", path, messages.JobCancelled))

    # --- executions --------------------------------------------------------------------------

    async def execution(
        self, execution_id: str, *, consistency: Consistency = "applied", min_index: int = 0
    ) -> messages.ExecutionView:
        """Read an execution with its attempts. Raises `NotFound`."""
        path = f"/v1/executions/{segment(execution_id)}"
        fresh = self._freshness(consistency, min_index)
        return await self._get(path, messages.ExecutionView, **fresh)

    async def wait(
        self, execution_id: str, *, wait_ms: Duration = 30_000
    ) -> messages.ExecutionView:
        """Wait until an execution has ended, at most `wait_ms`: its view then, ended or not.

        A dead execution has ended: `state` tells what became of it, `result` what its worker
        returned. The node keeps the request until it is so; one that fails leaves the wait to
        another. Any number of waits may be open. Raises `NotFound`.
        """
        by_ms = self._policy.now_ms() + duration_ms(wait_ms, "wait_ms")
        path = f"/v1/executions/{segment(execution_id)}"
        polls = self._long_polls.get()
        early_returns = 0
        while True:
            began_ms = self._policy.now_ms()
            call = read_call(path, messages.ExecutionView, {"seen_index": self.seen_index})
            with polls.reserve() as may_wait:
                wait_s = min(-(-(by_ms - began_ms) // 1_000), MAX_WAIT_S) if may_wait else 0
                if wait_s > 0:
                    call = call._replace(wait_ms=wait_s * 1_000, prefer=f"wait={wait_s}")
                view = await self._call(call)
            now_ms = self._policy.now_ms()
            if view.state in messages.ENDED or now_ms >= by_ms:
                return view
            early_returns = 0 if 0 < call.wait_ms <= now_ms - began_ms else early_returns + 1
            with polls.pause(early_returns) as pause_ms:
                await self._transport.drive(pausing(min(pause_ms, by_ms - now_ms)))

    async def executions(
        self,
        *,
        queue: str | None = None,
        job: str | None = None,
        state: str | None = None,
        tag: str | None = None,
        due_after: Time | None = None,
        due_before: Time | None = None,
        page_size: int = 100,
        consistency: Consistency = "applied",
        min_index: int = 0,
    ) -> AsyncIterator[messages.ExecutionView]:
        """Iterate over executions, newest first. Raises `NotFound` for the queue or job.

        Those due at `due_after` or later, and before `due_before`, each an instant as text or
        epoch milliseconds: an execution that has ended was due for its latest attempt. Each
        page is as fresh as asked for when it is read.
        """
        query = {
            "queue": queue,
            "job": job,
            "state": state,
            "tag": tag,
            "due_after": due_after,
            "due_before": due_before,
            "limit": page_size,
        }
        pages = self._execution_pages("/v1/executions", query, consistency, min_index)
        async for execution in pages:
            yield execution

    # --- the worker protocol -----------------------------------------------------------------

    async def claim(
        self,
        *,
        worker: str,
        queue: str = "default",
        max_executions: int = 1,
        wait_ms: Duration = 0,
        lease_ms: Duration = 10_000,
        request_id: str | None = None,
        timeout_ms: Duration | None = None,
        tags: Sequence[str] = (),
        prefetch: bool = False,
    ) -> messages.Claimed:
        """Lease at most `max_executions` due executions, waiting up to `wait_ms` for the first.

        Executions that require something come only if it is among the `tags` offered.
        `prefetch` asks for reserved leases, which may wait in a buffer; see `Claimed`.

        Leases run from before this call returns: measure them from the moment of the call,
        on a monotonic clock. Raises `NotFound` for the queue.
        """
        claim = messages.Claim(
            queue=queue,
            worker=worker,
            max_executions=max_executions,
            wait_ms=duration_ms(wait_ms, "wait_ms"),
            lease_ms=duration_ms(lease_ms, "lease_ms"),
            request_id=request_id or self.new_request_id(),
            tags=as_tags("tags", tags),
        )
        body = encode_request(claim)
        call = Call(
            "POST",
            "/v1/claims",
            messages.Claimed,
            body,
            prefer="lease=reserved" if prefetch else "",
            wait_ms=claim.wait_ms,
            lane=Lane.LEASES,
            repeat=Repeat.ALWAYS_SAFE,
        )
        return await self._call(call, timeout_ms)

    async def withdraw_claims(
        self, request_ids: Sequence[str], *, timeout_ms: Duration | None = None
    ) -> list[messages.Report]:
        """Release what is still held under the request ids of claims that were cancelled."""
        results: list[messages.Report] = []
        for batch in in_batches(request_ids):
            call = Call(
                "POST",
                "/v1/claims/withdraw",
                messages.Reports,
                encode_request({"request_ids": batch}),
                lane=Lane.LEASES,
                repeat=Repeat.ALWAYS_SAFE,
            )
            results += (await self._call(call, timeout_ms)).results
        return results

    async def start(self, items: Sequence[messages.Hold]) -> list[messages.Report]:
        """Report that work has begun (optional for short work)."""
        return await self._report("start", items)

    async def complete(
        self, items: Sequence[messages.Success], *, timeout_ms: Duration | None = None
    ) -> list[messages.Report]:
        """Report successes. "unknown" in the answer to a repeat means: finished long ago."""
        return await self._report("complete", items, timeout_ms)

    async def fail(
        self, items: Sequence[messages.Failure], *, timeout_ms: Duration | None = None
    ) -> list[messages.Report]:
        """Report failed attempts; the retry policy decides what follows."""
        return await self._report("fail", items, timeout_ms)

    async def release(
        self, items: Sequence[messages.Hold], *, timeout_ms: Duration | None = None
    ) -> list[messages.Report]:
        """Give executions back: due again at once, and the attempt does not count."""
        return await self._report("release", items, timeout_ms)

    async def heartbeat(
        self,
        items: Sequence[messages.Hold | messages.Beat],
        *,
        timeout_ms: Duration | None = None,
    ) -> list[messages.Heartbeat]:
        """Extend leases; one answer per item, in order. A `Beat` may carry progress.

        A lease runs `lease_remaining_ms` from before this call returns: measure it from the
        moment of the call.
        """
        results: list[messages.Heartbeat] = []
        for batch in in_batches(items):
            body = encode_request({"items": batch})
            path = "/v1/executions/heartbeat"
            call = Call(
                "POST", path, messages.HeartbeatAnswers, body, writes=False, lane=Lane.LEASES
            )
            results.extend((await self._call(call, timeout_ms)).results)
        return results

    # --- what happens --------------------------------------------------------------------------

    async def events(
        self,
        *,
        after: str | int | None = None,
        queue: str | None = None,
        job: str | None = None,
        types: Sequence[str] = (),
        states: Sequence[str] = (),
        follow: bool = True,
    ) -> AsyncGenerator[messages.Event, None]:
        """Iterate over what happens to executions and jobs, each event once and in order.

        `after` is where to begin: behind an event's id, a position of the log such as
        `seen_index`, or "oldest" for all that is kept; None: with what happens from now on. When
        a node fails, another one goes on; `timeout_ms` bounds the search for it, and a node that
        says nothing for 15 s is left. `types` (such as "execution.failed", or "job" for all that
        begin so) and `states` (such as "dead") choose. Without `follow` it ends when all has
        been told.

        Raises `EventsGone` when no node keeps the events after that position any more, `after` an
        interruption too: read the state anew. Raises `Unavailable` or `Overloaded` when no node
        could be found. Close it when you leave it early (`contextlib.aclosing`).
        """
        query = stream_query(after, queue, job, tuple(types), tuple(states), follow)
        following = EventFollower(self._transport, self._policy, query, self.timeout_ms)
        async with aclosing(following.events(follow)) as events:
            async for event in events:
                yield event

    # --- the cluster -------------------------------------------------------------------------

    async def cluster(
        self, *, digest: bool = False, consistency: Consistency = "applied", min_index: int = 0
    ) -> messages.ClusterView:
        """Read the cluster as the answering node sees it; `digest` adds the state's hash."""
        query = {"digest": "true" if digest else None, **self._freshness(consistency, min_index)}
        return await self._get("/v1/cluster", messages.ClusterView, **query)

    async def replacement(self, node: str) -> messages.Replacement:
        """Read how far a node with a new disk has come; raises NotFound for one that is none."""
        return await self._get(f"/v1/cluster/nodes/{segment(node)}", messages.Replacement)

    async def repair_time(self) -> messages.TimeRepaired:
        """Set the cluster's log time back to the present, if wrong clocks have moved it ahead.

        Safe to repeat. Raises `Conflict` while the clocks disagree or a node is not upgraded.
        """
        path = "/v1/cluster/repair-time"
        return await self._call(
            Call("POST", path, messages.TimeRepaired, writes=True, repeat=Repeat.ALWAYS_SAFE)
        )

    async def take_snapshot(self) -> messages.SnapshotBegun:
        """Have a node write a snapshot: with several URLs, whichever answers.

        Raises `Conflict` while it writes one already.
        """
        call = Call("POST", "/v1/cluster/snapshot", messages.SnapshotBegun, writes=False)
        return await self._call(call)

    # -----------------------------------------------------------------------------------------

    async def _create_batch(self, jobs: Sequence[msgspec.Raw]) -> list[messages.JobCreated]:
        body = encode_request({"jobs": jobs, "request_id": self.new_request_id()})
        call = Call("POST", "/v1/jobs/batch", messages.JobsCreated, body, repeat=Repeat.ALWAYS_SAFE)
        return (await self._call(call)).results

    async def _report(
        self, verb: str, items: Sequence[_Held], timeout_ms: Duration | None = None
    ) -> list[messages.Report]:
        results: list[messages.Report] = []
        for batch in in_batches(items):
            body = encode_request({"items": batch})
            path, prefer = f"/v1/executions/{verb}", "return=minimal"
            call = Call(
                "POST",
                path,
                messages.Reports,
                body,
                prefer=prefer,
                lane=Lane.LEASES,
                repeat=Repeat.ALWAYS_SAFE,
            )
            reported = (await self._call(call, timeout_ms)).results
            results += _expand_minimal(reported, items[len(results) :][: len(batch)])
        return results


_Held = messages.Hold | messages.Success | messages.Failure
"""What a report is made of."""


def _expand_minimal(
    reported: list[messages.Report], items: Sequence[_Held]
) -> list[messages.Report]:
    """The reports on all items of a batch, from a minimal answer: it leaves out what was accepted.

    A node of an earlier release answers in full.
    """
    if reported and reported[0].place is None:
        return reported
    others = {report.place: msgspec.structs.replace(report, place=None) for report in reported}
    return [
        others.get(place) or messages.Report(item.execution_id, "accepted", 200)
        for place, item in enumerate(items)
    ]
