"""`Client`, the asynchronous client, with the methods for jobs, executions and the cluster."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing
from os import PathLike
from pathlib import Path
from random import Random
from typing import Any, Unpack

import msgspec

from timeball.client import messages
from timeball.client.api.api_keys import ApiKeyCalls
from timeball.client.api.backup import download_backup
from timeball.client.api.base import Transport, loop_ms, read_call, segment
from timeball.client.api.batching import CreateBatcher
from timeball.client.api.connection import FilePath, Urls, resolve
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
"""Maximum duration of one long poll of `wait`, so that a silent node is eventually replaced."""


class Client(ApiKeyCalls, DeadLetterCalls, QueueCalls, TimetableCalls, WorkerCalls):
    """An asyncio client for one cluster. It retries requests and fails over between nodes.

    Use ``async with Client(urls) as client``, or call `close`. Event loops, threads and forked
    processes may share a client; each loop gets its own connections.

    Every write carries a request id or a fencing token, so a retry never applies it twice. All
    methods raise the exceptions of `timeball.client.errors`. When the time runs out, `Unavailable`
    and `Overloaded` mean that nothing was applied, and `OutcomeUnknown` that the write may have
    been.

    A duration (`…_ms`) is milliseconds or a timedelta. A timestamp is an aware datetime, ISO 8601
    with an offset, or epoch milliseconds. Read methods take `consistency="strong"` to include
    everything acknowledged to any client before the read began, and `min_index` to include
    everything up to that log index.

    Args:
        urls: Base URLs of any nodes of the cluster, as a sequence or a comma-separated string.
            Default: `TIMEBALL_URLS`, or else the addresses of `timeball dev`.
        api_key: The API key, which is sent only to `urls`. Default: `TIMEBALL_API_KEY`. Pass ""
            to send none.
        api_key_file: A file that contains the key. Default: `TIMEBALL_API_KEY_FILE`.
        ca_file: A PEM file with the only CAs to trust for `https` URLs. Default:
            `TIMEBALL_CA_FILE`, or else the system's CAs.
        timeout_ms: Time limit of a call, including all retries. A long poll's `wait_ms` is added.
        attempt_timeout_ms: Time limit of one attempt.
        connections: Maximum number of requests in flight. Heartbeats and reports have a separate
            limit of the same size. Long polls count against neither.
        read_your_writes: Make every read include all that this client has written or read before
            (`seen_index`); a node that is behind catches up first. False accepts older state.
        gather_creates_ms: Combine concurrent `create` calls within this time (0 to 1000) into one
            request. Each call gets its own result. A call with a `request_id` is sent alone.
        middleware: Functions that wrap each `create`; the first is the outermost.
        backoff: Bounds of the pauses between retries.
        rng: For tests: the source of request ids and jitter.
        now_ms: For tests: the monotonic clock.
        transport: For tests: replaces the network. Environment variables are then ignored.
        surroundings: For tests: the wall clock and other defaults of this client's workers.

    Raises:
        ValueError: A URL, the key, a file or a limit is invalid, or there is a key but no URL.
    """

    def __init__(
        self,
        urls: Urls = None,
        *,
        api_key: str | None = None,
        api_key_file: FilePath | None = None,
        ca_file: FilePath | None = None,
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
            resolve(urls, api_key, api_key_file, ca_file, use_environment=transport is None),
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
                raise ValueError(f"gather_creates_ms must be 0 to 1000, got {gather_ms}")
            self._batchers = PerLoop(lambda: CreateBatcher(self._create_batch, gather_ms))

    async def close(self) -> None:
        """Send this event loop's pending batched creates, then close all connections."""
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
        """Create one job.

        Args:
            payload: JSON-compatible data for the handler, at most 64 KiB.
            queue: The queue that workers claim it from.
            schedule: `At`, `After`, `Every`, `Cron` or `Union`. Default: run now.
            priority: 0 to 9; higher runs first.
            partition_key: Jobs with different keys share the queue fairly.
            retry: The retry policy. Default: `Retry()`.
            timeout_ms: Time limit of each attempt. Default: none.
            idempotency_key: Creates with the same key make only one job.
            idempotency: The scope and lifetime of that key, and how a duplicate is treated.
            concurrency_key: Groups jobs for the queue's `max_concurrency_per_key`.
            requires: Tags that a worker must have to receive the job.
            tags: Labels for finding the job with `jobs`.
            expires_at: For a one-time job: no attempt starts at or after this timestamp.
            expires_after_ms: No attempt starts this long after the nominal time, or later.
            request_id: Lets the cluster recognise a repeat of this call. Default: random.

        Raises:
            InvalidRequest: A value is invalid; `errors` names the fields.
            KeyReused: The idempotency key was used for a different request.
            DuplicateJob: The key has a job, and `idempotency` rejects duplicates.
            Overloaded: The cluster or the queue is at a limit.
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
        """Create any number of jobs, and return one result per job, in order.

        Jobs that do not fit into one request are sent in consecutive requests. If a later request
        fails, the jobs of the earlier ones exist, and a note on the exception says how many.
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
                        f"The first {len(results)} jobs were already submitted; "
                        f"indexes in this error are relative to jobs[{len(results)}]."
                    )
                raise
        return results

    async def job(
        self, job_id: str, *, consistency: Consistency = "applied", min_index: int = 0
    ) -> messages.JobView:
        """Return the job with this id. Raises `NotFound`."""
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
        """Iterate over the jobs that match all given filters, newest first.

        Args:
            queue: Only jobs of this queue.
            state: "active", "completed" or "cancelled".
            tag: Only jobs with this tag.
            created_after: Inclusive lower bound on the creation time.
            created_before: Exclusive upper bound on the creation time.
            page_size: Jobs per request. `consistency` and `min_index` apply to each page.

        Raises:
            NotFound: The cluster does not serve `queue`.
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

        If the first response was lost, the retry may return "finished" for a job that it cancelled.
        """
        path = f"/v1/jobs/{segment(job_id)}/cancel"
        return await self._call(Call("POST", path, messages.JobCancelled))

    # --- executions --------------------------------------------------------------------------

    async def execution(
        self, execution_id: str, *, consistency: Consistency = "applied", min_index: int = 0
    ) -> messages.ExecutionView:
        """Return an execution with its attempts. Raises `NotFound`."""
        path = f"/v1/executions/{segment(execution_id)}"
        fresh = self._freshness(consistency, min_index)
        return await self._get(path, messages.ExecutionView, **fresh)

    async def wait(
        self, execution_id: str, *, wait_ms: Duration = 30_000
    ) -> messages.ExecutionView:
        """Wait up to `wait_ms` for an execution to end, and return it whether or not it has.

        Check `state` for the outcome ("dead" counts as ended) and `result` for the handler's return
        value. This is a long poll that fails over to another node. Any number of waits may be open.
        Raises `NotFound`.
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
        """Iterate over the executions that match all given filters, newest first.

        Args:
            queue: Only executions of this queue.
            job: Only executions of the job with this id.
            state: Only executions in this state, such as "running".
            tag: Only executions of jobs with this tag.
            due_after: Inclusive lower bound on the due time. For an execution that has ended, this
                is the due time of its last attempt.
            due_before: Exclusive upper bound on the due time.
            page_size: Executions per request. `consistency` and `min_index` apply to each page.

        Raises:
            NotFound: The queue or the job does not exist.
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
        """Lease due executions. Most programs use `Worker` instead.

        The leases start before this call returns, so measure them on a monotonic clock from the
        moment of the call.

        Args:
            worker: The worker's name, which is recorded in each attempt.
            queue: The queue to claim from.
            max_executions: The most executions to lease, up to 1,000.
            wait_ms: How long to wait for the first execution, up to 60 s.
            lease_ms: The lease duration, 500 ms to 1 h.
            request_id: A repeat with the same id returns the same leases. Default: random.
            timeout_ms: Overrides the client's `timeout_ms`.
            tags: The worker's tags. A job is delivered only if they include all that it requires.
            prefetch: Request reserved leases, which may wait in a buffer; see `Claimed`.

        Raises:
            NotFound: The cluster does not serve `queue`.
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
        """Release any leases that were granted to the cancelled claims with these request ids."""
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
        """Report that attempts have started (optional for short work). Returns one result each."""
        return await self._report("start", items)

    async def complete(
        self, items: Sequence[messages.Success], *, timeout_ms: Duration | None = None
    ) -> list[messages.Report]:
        """Report successful attempts, and return one result per item, in order.

        For a repeated report, "unknown" means that the execution ended and is no longer retained.
        """
        return await self._report("complete", items, timeout_ms)

    async def fail(
        self, items: Sequence[messages.Failure], *, timeout_ms: Duration | None = None
    ) -> list[messages.Report]:
        """Report failed attempts, which the retry policy then handles. Returns one result each."""
        return await self._report("fail", items, timeout_ms)

    async def release(
        self, items: Sequence[messages.Hold], *, timeout_ms: Duration | None = None
    ) -> list[messages.Report]:
        """Return executions to their queue without using an attempt. Returns one result each."""
        return await self._report("release", items, timeout_ms)

    async def heartbeat(
        self,
        items: Sequence[messages.Hold | messages.Beat],
        *,
        timeout_ms: Duration | None = None,
    ) -> list[messages.Heartbeat]:
        """Extend leases, and return one result per item, in order. A `Beat` may carry progress.

        Measure `lease_remaining_ms` from the moment of the call, not from its return.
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

    # --- events ------------------------------------------------------------------------------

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
        """Iterate over the state changes of executions and jobs, each once and in order.

        If a node fails or is silent for 15 s, the stream continues on another; the client's
        `timeout_ms` limits each reconnect. To leave early, close the iterator
        (`contextlib.aclosing`).

        Args:
            after: Start after this event id or log index (such as `seen_index`). "oldest" starts at
                the oldest retained event. Default: now.
            queue: Only events of this queue.
            job: Only events of the job with this id.
            types: Only these types, such as "execution.failed", or prefixes, such as "job".
            states: Only events that leave an execution in one of these states, such as "dead".
            follow: If False, stop after the latest event instead of waiting for more.

        Raises:
            EventsGone: No node retains the next event. This can also happen after a reconnect. Read
                the current state and follow from there.
            Unavailable: No node could be reached.
            Overloaded: The nodes accept no more streams.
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
        """Return the cluster's state as one node sees it. `digest` adds a hash of that state."""
        query = {"digest": "true" if digest else None, **self._freshness(consistency, min_index)}
        return await self._get("/v1/cluster", messages.ClusterView, **query)

    async def replacement(self, node: str) -> messages.Replacement:
        """Return the catch-up progress of a node with a new disk. Raises `NotFound`."""
        return await self._get(f"/v1/cluster/nodes/{segment(node)}", messages.Replacement)

    async def repair_time(self) -> messages.TimeRepaired:
        """Move the cluster's log time back to the present after wrong clocks pushed it ahead.

        Safe to repeat. Raises `Conflict` while the clocks disagree or a node is not upgraded.
        """
        path = "/v1/cluster/repair-time"
        return await self._call(
            Call("POST", path, messages.TimeRepaired, writes=True, repeat=Repeat.ALWAYS_SAFE)
        )

    async def backup(
        self,
        path: str | PathLike[str],
        *,
        overwrite: bool = False,
        progress: Callable[[int, int], None] | None = None,
    ) -> messages.BackupInfo:
        """Save a backup that contains every write acknowledged before this call.

        The file appears, with mode 0600, only when it is complete and verified. The client's
        `timeout_ms` limits the search for a node, not the download. Writing and syncing the file
        block the calling thread. Needs an admin key if authentication is on.

        Args:
            path: The file to write.
            overwrite: Whether to replace an existing file.
            progress: Called with the number of jobs received and the total number.

        Raises:
            OSError: The file cannot be written; `FileExistsError` if it exists.
            Unavailable: No node has a quorum, or the download failed three times.
        """
        return await download_backup(
            self._transport, self._policy, self.timeout_ms, Path(path),
            overwrite=overwrite, progress=progress,
        )  # fmt: skip

    async def take_snapshot(self) -> messages.SnapshotBegun:
        """Make the responding node write a snapshot. To choose the node, use a single URL.

        Raises `Conflict` if that node is already writing one.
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
"""One item of a report request."""


def _expand_minimal(
    reported: list[messages.Report], items: Sequence[_Held]
) -> list[messages.Report]:
    """Return one result per item from a minimal response, which omits accepted reports.

    A node of an earlier release responds in full.
    """
    if reported and reported[0].place is None:
        return reported
    others = {report.place: msgspec.structs.replace(report, place=None) for report in reported}
    return [
        others.get(place) or messages.Report(item.execution_id, "accepted", 200)
        for place, item in enumerate(items)
    ]
