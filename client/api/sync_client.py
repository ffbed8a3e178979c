"""`SyncClient`: the methods of `Client` as blocking calls.

No method is written twice. A `Client` method awaits only its transport, and the synchronous
transport blocks instead of suspending. So one step runs the coroutine to completion (`run_sync`).
That needs no event loop and no thread, so it also works inside a running loop and after a fork.
`blocking` wraps a method like that, and keeps its signature and docstring. A test calls them all.

    stepped   the `Client` whose coroutines a `SyncClient` runs
    wait      a call that waits for what a job does, and not only for a response. It may be refused
              in a worker's event loop, which may have to run the very job that it waits for.
    watch     ends the blocking call of a task that is cancelled or has lost its lease. Nothing can
              wake a blocked thread, so such a call blocks in short slices, and checks in between.
"""

import inspect
import time
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Callable,
    Coroutine,
    Iterator,
    Mapping,
    Sequence,
)
from functools import cache, partial
from random import Random
from types import MethodType, TracebackType
from typing import Any, Concatenate, NoReturn, Self, cast

from timeball.client.api import facts
from timeball.client.api.base import Transport
from timeball.client.api.blocking_waits import check_wait
from timeball.client.api.client import Client
from timeball.client.api.connection import (
    ConnectionSettings,
    FilePath,
    Urls,
    resolve,
    resolve_failover_wait,
)
from timeball.client.api.create_middleware import CreateMiddleware
from timeball.client.definitions.times import Duration
from timeball.client.errors import TimeballError, Unavailable
from timeball.client.messages import ENDED
from timeball.client.runtime.running import Watch, watch_for_call, watching
from timeball.client.transport.failover import Backoff
from timeball.client.transport.http import SyncTransport
from timeball.client.transport.injected import raise_if_injected
from timeball.client.transport.outage import drop_frames

_ID_ARGUMENTS = ("execution_id", "message_id", "workflow_id", "bulk_id")
"""The keywords that name what a method waits for, in the order of its parameters."""


def blocking[**P, T](
    method: Callable[Concatenate[Client, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[SyncClient, P], T]:
    """Wrap a coroutine method of `Client` as a blocking method of `SyncClient`."""
    return _wrap(method, is_iterator=False)


def iterating[**P, T](
    method: Callable[Concatenate[Client, P], AsyncIterator[T]],
) -> Callable[Concatenate[SyncClient, P], Iterator[T]]:
    """Wrap an async iterator method of `Client` as an iterator method of `SyncClient`."""
    return _wrap(method, is_iterator=True)


def _wrap(method: Callable[..., Any], *, is_iterator: bool) -> Callable[..., Any]:
    """Return a method of `SyncClient` with the name, docstring and signature of one of `Client`."""

    def call(client: SyncClient, /, *args: Any, **kwargs: Any) -> Any:
        try:
            if is_iterator:
                return client._iterate(method, args, kwargs)
            return client._invoke(method, args, kwargs)
        except Unavailable as error:
            drop_frames(error)  # the client's own frames do not explain an outage
            raise

    call.__name__ = method.__name__
    call.__doc__ = method.__doc__
    vars(call)["__signature__"] = inspect.signature(method)
    return call


class SyncClient:
    """A blocking client for programs without an event loop. Safe across threads and forks.

    It has the arguments, methods and exceptions of `Client`, except `gather_creates_ms`. A call
    blocks its thread for at most `timeout_ms`, plus the `wait_ms` of a long poll. It works inside a
    running event loop, but blocks that loop. In an async task, a wait without a time limit
    therefore raises RuntimeError, and any other warns. Use ``with SyncClient(urls) as client``, or
    call `close`.

    Args:
        connections: Maximum number of idle connections that are kept open.
        middleware: As for `Client`, but it may await nothing except `call_next`.
        monotonic_ms: For tests: the monotonic clock, in milliseconds.
        pause: For tests: sleeps for a number of seconds.
    """

    # A worker's `LoopPair` sets this, and so does `current.py` on the default client beside it.
    _worker_loop: object = None
    """The event loop and thread of the worker whose client this is. It refuses all waits there."""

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
        middleware: Sequence[CreateMiddleware] = (),
        backoff: Backoff | None = None,
        rng: Random | None = None,
        monotonic_ms: Callable[[], int] = lambda: time.monotonic_ns() // 1_000_000,
        pause: Callable[[float], None] = time.sleep,
        transport: Transport | None = None,
    ) -> None:
        # Both are resolved here, because `Client` ignores the environment if it gets a transport.
        settings = resolve(urls, api_key, api_key_file, ca_file, use_environment=transport is None)
        reads_environment = transport is None and not isinstance(urls, ConnectionSettings)
        wait_ms = resolve_failover_wait(failover_wait_ms, use_environment=reads_environment)
        if not transport:
            transport = SyncTransport(
                connections=connections,
                now_ms=monotonic_ms,
                pause=pause,
                trust=settings.trust,
                urls=settings.urls,
            )
        self.stepped = Client(
            settings,
            timeout_ms=timeout_ms,
            attempt_timeout_ms=attempt_timeout_ms,
            failover_wait_ms=wait_ms,
            connections=connections,
            read_your_writes=read_your_writes,
            middleware=middleware,
            backoff=backoff,
            rng=rng,
            now_ms=monotonic_ms,
            transport=transport,
        )
        # The shared code then uses threads to wait for a store and to withdraw claims, also in
        # `close`. Its asyncio forms need an event loop and suspend, which `run_sync` cannot step.
        self.stepped._is_blocking = True

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def __aenter__(self) -> NoReturn:
        raise TypeError("SyncClient is not asynchronous: use `with`, or use Client")

    async def __aexit__(self, *_: object) -> None:
        """Never called; `async with` looks it up before it calls `__aenter__`."""

    @property
    def seen_index(self) -> int:
        """The highest log index that this client has seen in a response."""
        return self.stepped.seen_index

    def new_request_id(self) -> str:
        """Return a new request id: a random version-4 UUID in hexadecimal."""
        return self.stepped.new_request_id()

    def _invoke(
        self, method: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Any:
        """Run a coroutine method of `Client` to its end."""
        name = method.__name__
        # A proxy has replaced the methods by those of another client.
        bound = self.stepped._forwarded.get(name) or MethodType(method, self.stepped)
        is_wait = facts.of(name).waits
        if is_wait:
            check = self._wait_check(name, args, kwargs)
            check()
        watch = watch_for_call(is_wait=is_wait)
        if watch is None:  # the caller is no task
            return run_sync(bound(*args, **kwargs))
        with watching(watch):
            return run_sync(bound(*args, **kwargs))

    def _iterate(
        self, method: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Iterator[Any]:
        """Iterate over an asynchronous generator method of `Client`."""
        name = method.__name__
        bound = self.stepped._forwarded.get(name) or MethodType(method, self.stepped)
        is_wait = facts.of(name).waits
        check = self._wait_check(name, args, kwargs) if is_wait else lambda: None
        return _iterate_blocking(bound(*args, **kwargs), is_wait, check)

    def _wait_check(
        self, method: str, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Callable[[], None]:
        """Return a function that refuses this wait, or warns of it, if it blocks an event loop."""
        ids = [*args, *(kwargs[name] for name in _ID_ARGUMENTS if name in kwargs)]
        # This costs a request. So it is made only in an event loop, and once for a whole stream.
        has_ended = cache(lambda: self._has_ended(method, ids))
        # A worker's own poll, such as a claim, waits for no job that its event loop must run.
        refused_in = None if facts.of(method).for_workers else self._worker_loop
        return partial(check_wait, facts.wait_limit(method, kwargs), refused_in, has_ended)

    def _has_ended(self, method: str, ids: Sequence[Any]) -> bool:
        """Whether what a method waits for is known to have happened. Such a call blocks nothing."""
        try:
            match method, ids:
                case "wait" | "stream", [execution_id, *_]:
                    # A follower that lags could have a wait refused whose job has ended.
                    return self.execution(execution_id, consistency="strong").state in ENDED
                case "wait_for_reply", [execution_id, message_id]:
                    request = self.wait_for_reply(execution_id, message_id, wait_ms=0)
                    return request.status != "pending"
                case "wait_for_workflow", [workflow_id]:
                    return self.wait_for_workflow(workflow_id, wait_ms=0).state != "running"
                case "wait_for_bulk", [bulk_id]:
                    return self.bulk_action(bulk_id).state != "running"
        except TimeballError as error:
            raise_if_injected(error)  # a signal handler's error is not the response to this read
        return False

    close = blocking(Client.close)

    create = blocking(Client.create)
    create_many = blocking(Client.create_many)
    job = blocking(Client.job)
    jobs = iterating(Client.jobs)
    cancel = blocking(Client.cancel)
    rerun = blocking(Client.rerun)

    update_job = blocking(Client.update_job)
    put_job = blocking(Client.put_job)
    put_schedules = blocking(Client.put_schedules)
    job_by_name = blocking(Client.job_by_name)
    pause_job = blocking(Client.pause_job)
    skip = blocking(Client.skip)
    skip_next = blocking(Client.skip_next)
    unskip = blocking(Client.unskip)
    resume_job = blocking(Client.resume_job)
    trigger_job = blocking(Client.trigger_job)
    backfill_job = blocking(Client.backfill_job)
    explain_job = blocking(Client.explain_job)
    preview_schedule = blocking(Client.preview_schedule)
    schedules = iterating(Client.schedules)
    forecast_schedules = blocking(Client.forecast_schedules)
    declare_schedules = blocking(Client.declare_schedules)
    apply_schedules = blocking(Client.apply_schedules)
    find_schedules = blocking(Client.find_schedules)
    check_schedules = blocking(Client.check_schedules)

    queue = blocking(Client.queue)
    create_api_key = blocking(Client.create_api_key)
    audit_log = iterating(Client.audit_log)
    api_keys = iterating(Client.api_keys)
    identity = blocking(Client.identity)
    revoke_api_key = blocking(Client.revoke_api_key)
    queues = iterating(Client.queues)
    put_queue = blocking(Client.put_queue)
    queue_slots = blocking(Client.queue_slots)
    update_queue = blocking(Client.update_queue)
    clear_queue_limits = blocking(Client.clear_queue_limits)
    declare_queues = blocking(Client.declare_queues)
    declare_tasks = blocking(Client.declare_tasks)
    enqueue_task = blocking(Client.enqueue_task)
    tasks = iterating(Client.tasks)
    other_fleet = blocking(Client.other_fleet)
    pause_queue = blocking(Client.pause_queue)
    drain_queue = blocking(Client.drain_queue)
    resume_queue = blocking(Client.resume_queue)

    limits = iterating(Client.limits)
    limit_keys = iterating(Client.limit_keys)
    limit = blocking(Client.limit)
    set_limit = blocking(Client.set_limit)
    clear_limit = blocking(Client.clear_limit)
    tenants = blocking(Client.tenants)
    pause_tenant = blocking(Client.pause_tenant)
    resume_tenant = blocking(Client.resume_tenant)
    pause_limit = blocking(Client.pause_limit)
    resume_limit = blocking(Client.resume_limit)
    hold_limit = blocking(Client.hold_limit)
    delete_limit = blocking(Client.delete_limit)

    worker = blocking(Client.worker)
    workers = iterating(Client.workers)
    blocked_workers = iterating(Client.blocked_workers)
    worker_executions = iterating(Client.worker_executions)
    describe_worker = blocking(Client.describe_worker)
    cancellations = blocking(Client.cancellations)
    remove_worker = blocking(Client.remove_worker)
    quiet_worker = blocking(Client.quiet_worker)
    terminate_worker = blocking(Client.terminate_worker)
    resume_worker = blocking(Client.resume_worker)

    versions = blocking(Client.versions)
    check_declarations = blocking(Client.check_declarations)
    drain_version = blocking(Client.drain_version)
    resume_version = blocking(Client.resume_version)
    move_runs = blocking(Client.move_runs)

    execution = blocking(Client.execution)
    wait = blocking(Client.wait)
    executions = iterating(Client.executions)
    search_executions = iterating(Client.search_executions)
    search_page = blocking(Client.search_page)
    names = blocking(Client.names)
    statistics = blocking(Client.statistics)
    dead = iterating(Client.dead)
    dead_groups = blocking(Client.dead_groups)
    replay = blocking(Client.replay)
    purge = blocking(Client.purge)
    replay_matching = blocking(Client.replay_matching)
    purge_matching = blocking(Client.purge_matching)
    preview_bulk = blocking(Client.preview_bulk)
    start_bulk = blocking(Client.start_bulk)
    bulk_action = blocking(Client.bulk_action)
    bulk_actions = blocking(Client.bulk_actions)
    wait_for_bulk = blocking(Client.wait_for_bulk)
    stop_bulk = blocking(Client.stop_bulk)
    erase_jobs = blocking(Client.erase_jobs)

    create_workflow = blocking(Client.create_workflow)
    workflow = blocking(Client.workflow)
    workflows = iterating(Client.workflows)
    wait_for_workflow = blocking(Client.wait_for_workflow)
    cancel_workflow = blocking(Client.cancel_workflow)
    retry_workflow = blocking(Client.retry_workflow)
    parent_results = iterating(Client.parent_results)

    send_outbox_rows = blocking(Client.send_outbox_rows)
    release_outbox_rows = blocking(Client.release_outbox_rows)

    put_notification_rule = blocking(Client.put_notification_rule)
    notification_rules = blocking(Client.notification_rules)
    delete_notification_rule = blocking(Client.delete_notification_rule)
    send_test_notification = blocking(Client.send_test_notification)

    claim = blocking(Client.claim)
    withdraw_claims = blocking(Client.withdraw_claims)
    start = blocking(Client.start)
    heartbeat = blocking(Client.heartbeat)
    complete = blocking(Client.complete)
    fail = blocking(Client.fail)
    release = blocking(Client.release)
    decline = blocking(Client.decline)
    write_checkpoints = blocking(Client.write_checkpoints)
    suspend = blocking(Client.suspend)

    wait_reason = blocking(Client.wait_reason)
    cancel_execution = blocking(Client.cancel_execution)
    retry_execution = blocking(Client.retry_execution)
    pause_execution = blocking(Client.pause_execution)
    reschedule = blocking(Client.reschedule)
    run_now = blocking(Client.run_now)
    resume_execution = blocking(Client.resume_execution)
    send_message = blocking(Client.send_message)
    send_request = blocking(Client.send_request)
    wait_for_reply = blocking(Client.wait_for_reply)
    send_or_start = blocking(Client.send_or_start)
    end_sleep = blocking(Client.end_sleep)
    go_on = blocking(Client.go_on)
    retry_parked = blocking(Client.retry_parked)
    continue_execution = blocking(Client.continue_execution)
    checkpoints = iterating(Client.checkpoints)
    unread_messages = iterating(Client.unread_messages)
    stream = iterating(Client.stream)

    load = blocking(Client.load)
    clean_store = blocking(Client.clean_store)
    reset_stores = blocking(Client.reset_stores)
    # Tasks and workers call these private methods, on either kind of client.
    _pause = blocking(Client._pause)
    _has_store = blocking(Client._has_store)
    _check_result = blocking(Client._check_result)
    _load_payload = blocking(Client._load_payload)
    _load_result = blocking(Client._load_result)
    _payload_of_run = blocking(Client._payload_of_run)

    events = iterating(Client.events)

    cluster = blocking(Client.cluster)
    node_statuses = blocking(Client.node_statuses)
    findings = blocking(Client.findings)
    replacement = blocking(Client.replacement)
    members = blocking(Client.members)
    add_member = blocking(Client.add_member)
    move_member = blocking(Client.move_member)
    remove_member = blocking(Client.remove_member)
    transfer_leadership = blocking(Client.transfer_leadership)
    pause_cluster = blocking(Client.pause_cluster)
    resume_cluster = blocking(Client.resume_cluster)
    compact = blocking(Client.compact)
    repair_time = blocking(Client.repair_time)
    backup = blocking(Client.backup)
    confirm_backup = blocking(Client.confirm_backup)
    take_snapshot = blocking(Client.take_snapshot)


def _iterate_blocking(
    items: AsyncGenerator[Any, Any], is_wait: bool, check: Callable[[], None]
) -> Iterator[Any]:
    """Iterate over items whose generator never suspends. Closing it releases its connection.

    A stream is one long call with one watch. In a list, each item gets a new watch with its own
    grace period, so a cancelled task can still read a long list while it cleans up.
    `check` runs before each item, because any thread may advance the iterator.
    """
    watch: Watch | None = None
    try:
        while True:
            check()
            if watch is None or not is_wait:
                watch = watch_for_call(is_wait=is_wait)
            if watch is None:
                item = run_sync(items.asend(None))
            else:
                with watching(watch):
                    item = run_sync(items.asend(None))
            yield item  # outside `watching`: the caller's own code is no part of this call
    except StopAsyncIteration:
        return
    finally:
        run_sync(items.aclose())


def run_sync[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        value: T = stop.value
        return value
    # It has suspended, and no event loop will resume it. Only a user's middleware can cause that.
    coroutine.close()
    raise RuntimeError("middleware of a SyncClient may await nothing but call_next; use Client")


class _Awaited:
    """The methods of a `SyncClient` as coroutines that never suspend.

    `stepped` would skip a subclass's overrides, the checks of a wait, and the task's watch.
    """

    def __init__(self, client: SyncClient) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Callable[..., Coroutine[Any, Any, Any]]:
        method = getattr(self._client, name)

        async def call(*args: Any, **kwargs: Any) -> Any:
            return method(*args, **kwargs)

        return call


def as_async(client: Client | SyncClient) -> Client:
    """Let one coroutine serve either client. For a blocking one, run it with `run_sync`."""
    return client if isinstance(client, Client) else cast(Client, _Awaited(client))


def has_store(client: SyncClient) -> bool:
    """Return whether large values go to a store. This is no part of a client's interface."""
    return client._has_store()
