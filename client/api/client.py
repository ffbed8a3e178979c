"""`Client`, the asynchronous client. It sends new jobs, and inherits the methods of each resource.

`SyncClient` runs these same coroutines over a blocking transport. A job from `Creates.create` is
sent alone by `BaseClient._create`. Creates that overlap in time, or all with `gather_creates_ms`,
go to a *batcher*, which lets them share requests.
"""

from collections.abc import Callable, Coroutine, Iterator, Sequence
from functools import partial
from itertools import repeat
from random import Random, SystemRandom
from typing import Any

import msgspec

from timeball.client import messages
from timeball.client.api.api_keys import ApiKeyCalls
from timeball.client.api.audit import AuditCalls
from timeball.client.api.backup import BackupCalls
from timeball.client.api.base import Environment, Transport, log_warnings, loop_ms
from timeball.client.api.batching import LoopBatcher, ThreadBatcher, send_batch
from timeball.client.api.cluster import ClusterCalls
from timeball.client.api.connection import (
    ConnectionSettings,
    FilePath,
    Urls,
    resolve,
    resolve_failover_wait,
)
from timeball.client.api.create_middleware import CreateMiddleware
from timeball.client.api.creates import Creates
from timeball.client.api.dead_letters import DeadLetterCalls
from timeball.client.api.durable import DurableCalls
from timeball.client.api.erasures import ErasureCalls
from timeball.client.api.named_limits import LimitCalls
from timeball.client.api.notifications import NotificationCalls
from timeball.client.api.queues import QueueCalls
from timeball.client.api.rescheduling import RescheduleCalls
from timeball.client.api.room_waits import can_wait, lacks_room, send_for_job
from timeball.client.api.task_waits import requesting_job
from timeball.client.api.tasks import TaskCalls
from timeball.client.api.tenants import TenantCalls
from timeball.client.api.versions import VersionCalls
from timeball.client.api.workers import WorkerCalls
from timeball.client.api.workflows import WorkflowCalls
from timeball.client.definitions.headers import ignoring_headers
from timeball.client.definitions.times import Duration, duration_ms
from timeball.client.errors import Overloaded, TimeballError
from timeball.client.messages import After, At, NewJob
from timeball.client.runtime.running import WATCH
from timeball.client.transport.breaker import Breaker
from timeball.client.transport.call_state import SeenIndex
from timeball.client.transport.encoding import encode_batches, encode_request
from timeball.client.transport.failover import Backoff, Nodes
from timeball.client.transport.flow import HttpCall, Policy, Repeat, Secret, TrafficClass
from timeball.client.transport.guards import Route
from timeball.client.transport.http import AsyncTransport, SyncTransport
from timeball.client.transport.outage import remedy
from timeball.client.transport.scopes import PerLoop, PerProcess

_RANDOM_IDS = repeat(None)
_ONE_TIME = (type(None), At, After)
"""The schedules of the jobs that may share a request. With recurring ones, a node may write a batch
in several parts, and after a lost response one part's result says nothing about the others."""


class Client(
    ApiKeyCalls,
    AuditCalls,
    BackupCalls,
    ClusterCalls,
    DeadLetterCalls,
    DurableCalls,
    ErasureCalls,
    LimitCalls,
    TenantCalls,
    NotificationCalls,
    QueueCalls,
    RescheduleCalls,
    TaskCalls,
    VersionCalls,
    WorkerCalls,
    WorkflowCalls,
    Creates,
):
    """An asyncio client for one cluster. It retries requests and fails over between nodes.

    Use ``async with Client(urls) as client``, or call `close`. Event loops, threads and forked
    processes may share a client; each loop gets its own connections.

    Every write carries a request id or a fencing token, so a retry never applies it twice. All
    methods raise the exceptions of `timeball.client.errors`. When the time runs out, `Unavailable`
    and `Overloaded` mean that nothing was applied, and `OutcomeUnknown` that the write may have
    been.

    A method that takes the id of a job or of an execution also takes the other one, unless the job
    recurs and that would be ambiguous.

    A duration (`…_ms`) is milliseconds or a timedelta. A timestamp is an aware datetime, ISO 8601
    with an offset, or epoch milliseconds. Read methods take `consistency="strong"` to include
    everything acknowledged to any client before the read began, and `min_index` to include
    everything up to that log index.

    Args:
        urls: Base URLs of any nodes of the cluster, as a sequence or a comma-separated string.
            For a directory, its `dir:` address or its `Path`. Default: `TIMEBALL_URLS`, the
            `default` of `configure`, or else the addresses of `timeball dev`.
        api_key: The API key, which is sent only to `urls`. Default: `TIMEBALL_API_KEY`. Pass ""
            to send none.
        api_key_file: A file that contains the key. Default: `TIMEBALL_API_KEY_FILE`.
        ca_file: A PEM file with the only CAs to trust for `https` URLs. Default:
            `TIMEBALL_CA_FILE`, or else the system's CAs.
        timeout_ms: Time limit of a call, including all retries. A long poll's `wait_ms` is added.
            A call that works through pages or batches has this long for each.
        attempt_timeout_ms: Time limit of one attempt.
        failover_wait_ms: For a web application: a request fails after this long, and later calls
            then fail at once until a node is ready. It does not apply to workers and their tasks.
            Default: `TIMEBALL_FAILOVER_WAIT_MS`, or else 0, which turns it off.
        connections: Maximum number of requests in flight. Heartbeats and reports have a separate
            limit of the same size. Long polls count against neither.
        read_your_writes: Make every read include all that this client has written or read before
            (`seen_index`); a node that is behind catches up first. False accepts older state.
        gather_creates_ms: Let every `create` wait this long (0 to 1000) for others to share its
            request. By default, calls share one only while others are in flight.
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
        failover_wait_ms: Duration | None = None,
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
        settings = resolve(urls, api_key, api_key_file, ca_file, use_environment=transport is None)
        authorization = Secret(f"Bearer {settings.api_key}") if settings.api_key else None
        nodes = Nodes(settings.urls)
        backoff = backoff or Backoff()
        # A seeded generator would repeat its request ids in a forked child.
        rng = rng or SystemRandom()
        # Resolved settings come from a caller that has chosen the failover wait too. So a worker, a
        # relay or a command does not get the one that a site has set in the environment.
        reads_environment = transport is None and not isinstance(urls, ConnectionSettings)
        wait_ms = resolve_failover_wait(failover_wait_ms, use_environment=reads_environment)
        breaker = Breaker(wait_ms) if wait_ms else None
        may_be_dev = settings.may_be_dev and not wait_ms  # a failover wait is a sign of production
        advice = remedy(may_be_dev=may_be_dev, is_default=settings.is_default)
        route = Route(
            transport=transport or AsyncTransport(connections, settings.trust, nodes.urls),
            policy=Policy(
                nodes=nodes,
                backoff=backoff,
                rng=rng,
                now_ms=now_ms,
                seen=SeenIndex(),
                authorization=authorization,
                breaker=breaker,
                advice=advice,
            ),
            environment=surroundings or Environment(),
        )
        super().__init__(
            settings=settings,
            route=route,
            timeout_ms=timeout_ms,
            attempt_timeout_ms=attempt_timeout_ms,
            read_your_writes=read_your_writes,
        )
        if self.timeout_ms < 1 or self.attempt_timeout_ms < 1 or connections < 1:
            raise ValueError("timeout_ms, attempt_timeout_ms and connections must be at least 1")
        if transport is None:
            # Without these, the current client is taken to be bound to its event loop, and other
            # threads pass their requests to that loop.
            self.direct_urls = nodes.urls
        self._middleware = tuple(middleware)
        gather_ms = None
        if gather_creates_ms is not None:
            gather_ms = duration_ms(gather_creates_ms, "gather_creates_ms")
            if not 0 <= gather_ms <= 1_000:
                raise ValueError(f"gather_creates_ms must be 0 to 1000, got {gather_ms}")
        self._gathers = gather_ms is not None
        self._creating: list[None] = []
        """One item for each create in progress. Unlike a counter, it needs no lock."""
        self._batchers: PerLoop[LoopBatcher] | PerProcess[ThreadBatcher] | None = None
        if isinstance(transport, SyncTransport):
            self._batchers = PerProcess(ThreadBatcher)
        elif transport is None or self._gathers:  # a custom transport may be unable to suspend
            self._batchers = PerLoop(partial(LoopBatcher, gather_ms))

    async def close(self) -> None:
        """Send the creates that this event loop is gathering, then close all connections."""
        # Their callers only wait for the timer, and would otherwise find the client closed.
        if self._gathers and isinstance(self._batchers, PerLoop):
            await self._batchers.get().flush()
        await super().close()

    def _call[T](
        self, call: HttpCall[T], timeout_ms: Duration | None = None
    ) -> Coroutine[Any, Any, T]:
        # The wait encloses the upload of large values, which the store keeps only for a while.
        job = requesting_job() if call.writes and call.traffic is TrafficClass.CALLS else None
        if job is None:
            return super()._call(call, timeout_ms)
        if not call.request_id and call.repeat is not Repeat.ALWAYS_SAFE:
            call = call._replace(request_id=self.new_request_id())
        return send_for_job(self, job, call, partial(super()._call, timeout_ms=timeout_ms))

    async def _create_one(self, request_id: str | None, job: NewJob) -> messages.JobCreated:
        """Send one job, alone or in a request that it shares with concurrent calls."""
        # It is encoded first, so that a bad value fails only its own call.
        body = self._encoded_job(request_id, job)
        if self._batchers is None or request_id is not None:  # a shared request has its own id
            created = await self._create("/v1/jobs", messages.JobCreated, body, request_id)
        else:
            may_share = (
                # Without `gather_creates_ms`, the only call in progress has nothing to wait for.
                (self._gathers or bool(self._creating))
                # A task's blocking call is watched, and raises if that task is interrupted. This
                # must not end a request that others share.
                and WATCH.get() is None
            )
            self._creating.append(None)
            try:
                # A batch has one route. That of this call differs if a test redirects it, or if a
                # task makes it and is exempt from the failover wait.
                if may_share and isinstance(job.schedule, _ONE_TIME) and self._route is self._own:
                    created = await self._batchers.get().create(self, body)
                else:
                    created = await self._create("/v1/jobs", messages.JobCreated, body, None)
            finally:
                self._creating.pop()
        if created.queue_lacks:  # such as a worker; the job exists, so this is only logged
            self._warn_of(job.queue, created.queue_lacks)
        return created

    async def _create_many(
        self, jobs: Sequence[NewJob], ids: Iterator[str | None] = _RANDOM_IDS
    ) -> list[messages.JobCreated]:
        results: list[messages.JobCreated] = []
        # `ignoring_headers` changes only jobs with an idempotency key, as in `_encoded_job`.
        jobs = list(map(ignoring_headers, jobs))
        waits = requesting_job() is not None
        for batch, size in encode_batches(jobs):
            try:
                results.extend(await self._create_batch(batch, next(ids)))
                if waits:
                    waits = await self._resend_refused(jobs, results, len(results) - size, ids)
            except TimeballError as error:
                if results:  # a caller that repeats the whole list would create those twice
                    error.add_note(
                        f"The first {len(results)} jobs were already submitted; "
                        f"indexes in this error are relative to jobs[{len(results)}]."
                    )
                raise
        for job, created in zip(jobs, results, strict=False):
            if created.queue_lacks:
                self._warn_of(job.queue, created.queue_lacks)
        return results

    async def _resend_refused(
        self,
        jobs: Sequence[NewJob],
        results: list[messages.JobCreated],
        start: int,
        ids: Iterator[str | None],
    ) -> bool:
        """Send each job that has found no room alone, which waits. Return False if that ends."""
        for place in range(start, len(results)):
            if not lacks_room(results[place].problem):
                continue
            if not can_wait(self, requesting_job()):
                return False
            body = encode_request(jobs[place])
            try:
                created = await self._create("/v1/jobs", messages.JobCreated, body, next(ids))
            except Overloaded:
                return False
            except TimeballError as error:
                if error.http_status >= 500:  # an outage, which is no result of this job
                    del results[place:]
                    raise
                created = messages.JobCreated("refused", problem=error.problem())
            results[place] = created
        return True

    async def _create_batch(
        self, jobs: msgspec.Raw, request_id: str | None
    ) -> list[messages.JobCreated]:
        call = HttpCall(
            method="POST",
            path="/v1/jobs/batch",
            response_type=messages.JobsCreated,
            body=encode_request({"jobs": jobs, "request_id": request_id or self.new_request_id()}),
            repeat=Repeat.ALWAYS_SAFE,  # by the request id in its body
        )
        # The cluster need not remember a batch whose jobs it has all refused. `send_batch` keeps
        # such a refusal from being final while a lost attempt may still create them.
        return await send_batch(self, call, self.timeout_ms)

    async def _create_workflow(
        self, body: bytes, request_id: str | None
    ) -> messages.WorkflowCreated:
        created = await self._create("/v1/workflows", messages.WorkflowCreated, body, request_id)
        self._warn_of_unserved(created.unserved)
        return created

    async def _create_or_send(self, body: bytes, queue: str) -> messages.JobCreated:
        created = (await self._create("/v1/messages", messages.MessageSent, body, None)).job
        assert created is not None
        log_warnings(created.warnings)
        if created.queue_lacks:
            self._warn_of(queue, created.queue_lacks)
        return created
