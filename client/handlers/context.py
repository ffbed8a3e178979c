"""`ExecutionContext`, which a handler receives, and the exceptions that control its retries."""

import asyncio
import logging
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, cast, overload
from zoneinfo import ZoneInfo

import msgspec

from timeball.client.api.client import Client
from timeball.client.api.inheritance import passed_on
from timeball.client.api.proxy import ProxyTarget
from timeball.client.api.sync_client import SyncClient
from timeball.client.definitions.headers import headers_in, is_reserved
from timeball.client.definitions.sensitive import Masker, arguments_in, names_in
from timeball.client.definitions.times import Duration, duration_ms
from timeball.client.durable.base.async_calls import DurableMethods
from timeball.client.durable.base.enqueue_log import Enqueues
from timeball.client.durable.base.interface import Durable, HasDurable, RunLimits
from timeball.client.durable.base.suspension import Snooze
from timeball.client.errors import LeaseLost
from timeball.client.handlers.attempt_output import AttemptOutput, pack_progress
from timeball.client.messages import Delivery, NewStep, StepContext, clip
from timeball.client.messages.durations import duration_first, either
from timeball.client.messages.internal_records import is_internal
from timeball.client.runtime.mistakes import is_called_by_user, report_to_test
from timeball.client.runtime.running import BATCH_NOTE, EXECUTION, calling_execution
from timeball.client.workflows.follow_ups import FollowUp, FollowUps
from timeball.client.workflows.steps import Steps

log = logging.getLogger("timeball.worker")

CHECKPOINT_NOTE = "checkpoint"
"""Set in the worker if the handler's process has written a checkpoint."""
IDLE_NOTE = "idle"
"""Set in the worker while a durable run only waits; see `worker.idle_leases`."""
MASKER_NOTE = "masker"
OVERDUE_NOTE = "overdue"
"""Set once the job has missed its deadline. Its value is whether it may clean up."""
_INTERRUPTION_NOTE = "interruption raised"
_RETURNED_NOTE = "returned"
_FORFEITED_NOTE = "forfeited"
_BAD_PROGRESS_NOTE = "bad progress"
_MAX_WARNINGS = 10
_MAX_WARNING_CHARS = 1_000
RETRY_AFTER_MARK = "_timeball_retry_after_ms"
NON_RETRYABLE_MARK = "_timeball_non_retryable"
"""The attributes that `RetryLater.mark` and `NonRetryable.mark` set on an error."""


class RetryLater(Exception):
    """Raise this in a handler to fail the attempt and retry later: `RetryLater(timedelta(…))`.

    The delay replaces the retry policy's, and a negative one means at once. The attempt
    still counts towards `max_attempts`; to poll, raise `Snooze` instead.
    """

    @duration_first
    def __init__(
        self, after_ms: Duration | None = None, message: str = "", *, after: timedelta | None = None
    ) -> None:
        after_ms = max(duration_ms(either("after", after, after_ms), "after_ms"), 0)
        super().__init__(message or f"try again after {after_ms} ms")
        self.after_ms = after_ms

    @staticmethod
    def mark(error: BaseException, after: timedelta) -> None:
        """Choose the delay for an error of another class, in case it fails the attempt."""
        vars(error)[RETRY_AFTER_MARK] = RetryLater(after).after_ms


class NonRetryable(Exception):
    """Raise this in a handler to make the execution a dead letter without further attempts."""

    @staticmethod
    def mark(error: BaseException) -> None:
        """Make an error of another class final. Callers can still catch it by its own class."""
        vars(error)[NON_RETRYABLE_MARK] = True


class ExecutionCancelled(Exception):
    """The job was cancelled or the worker is stopping; see `ExecutionContext.raise_if_cancelled`.

    The attempt does not succeed, even if the handler catches this. After a stop the job runs again
    without using an attempt, unless it has only one.
    """


_lock = threading.Lock()
"""Guards the rare steps of all signals, so that a signal needs no lock of its own."""


class Signal:
    """A one-time event that any thread or event loop can check and wait for."""

    __slots__ = ("_callbacks", "_is_set", "_was_seen")

    def __init__(self) -> None:
        self._is_set = False
        self._was_seen = False
        """Whether a check, a wait or a callback has found it set."""
        self._callbacks: list[Callable[[], object]] = []

    def __bool__(self) -> bool:
        return self.is_set()

    def is_set(self) -> bool:
        """Return whether the signal is set."""
        # The worker must know whether the handler saw a loss, and may have ended
        # early; see `is_void`.
        if is_set := self._is_set:
            self._was_seen = True
        return is_set

    def set(self) -> None:
        """Set the signal and wake all waiters. The worker calls this."""
        with _lock:
            self._is_set = True
            callbacks = self._callbacks
            self._callbacks = []
        for callback in callbacks:
            self._was_seen = True
            callback()

    async def wait(self) -> None:
        """Wait in an event loop until the signal is set."""
        if not self.is_set():
            event = asyncio.Event()
            with self.calling(partial(post, asyncio.get_running_loop(), event.set)):
                await event.wait()

    @duration_first
    def wait_in_thread(
        self, timeout_ms: Duration | None = None, *, timeout: timedelta | None = None
    ) -> bool:
        """Block this thread until the signal is set. Return False if `timeout` passes first."""
        timeout_ms = either("timeout", timeout, timeout_ms)
        timeout_s = None if timeout_ms is None else duration_ms(timeout_ms, "timeout_ms") / 1_000
        event = threading.Event()
        with self.calling(event.set):
            return event.wait(timeout_s)

    @contextmanager
    def calling(self, callback: Callable[[], object]) -> Iterator[None]:
        """Call `callback`, in any thread, if the signal is set before the block ends."""
        with _lock:
            if not (is_set := self.is_set()):
                self._callbacks.append(callback)
        if is_set:
            callback()
        try:
            yield
        finally:
            with _lock:
                if callback in self._callbacks:
                    self._callbacks.remove(callback)


def post(loop: asyncio.AbstractEventLoop, callback: Callable[..., object], *args: object) -> None:
    """Schedule a call from any thread, unless the loop is closed."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(callback, *args)


class WorkerAccess(NamedTuple):
    """What a handler can use of its worker. `target` is None in another process."""

    name: str
    sync_client: SyncClient
    target: ProxyTarget | None
    is_caused_by_exit: Callable[[BaseException], bool] = lambda _: False
    """Whether the worker releases an attempt that ends with this error, because it is stopping."""
    durable: Callable[[ExecutionContext], Durable] | None = None
    """Creates the durable state of a lease."""
    on_progress: Callable[[int], None] = lambda _: None
    """Gets the token of a lease whose progress has changed, in any thread."""
    importing: Callable[[int], AbstractContextManager[object]] = nullcontext
    """Keeps a block out of the timeout of the lease with this token, in any thread."""


class _WorkerSide(HasDurable):
    """The part of an `ExecutionContext` that the worker and the client use."""

    __slots__ = (
        "_identity",
        "_signals",
        "delivery",
        "durable",
        "follow_ups",
        "loss",
        "may_finish",
        "must_stop",
        "notes",
        "output",
        "packed_progress",
        "retry_on",
        "started_work",
        "task_call",
        "warnings",
        "worker_access",
    )  # fmt: skip

    def __init__(self, delivery: Delivery) -> None:
        self.delivery = delivery
        self.loss: LeaseLost | None = None
        self.must_stop = False
        """The worker's view of `error` and `interrupted`. Reading these two forfeits nothing."""
        self.may_finish = False
        """Whether it is cancelled, but may still store its running checkpoints."""
        self.packed_progress: bytes | None = None
        """The latest progress, in MessagePack."""
        self.follow_ups: FollowUps | None = None
        """What the completion will carry."""
        self.worker_access: WorkerAccess | None = None
        """The worker sets this before the handler starts."""
        self.output: AttemptOutput | None = None
        """What the attempt has logged or printed, if anything."""
        self.retry_on: tuple[type[BaseException], ...] | None = None
        """The task's `retry_on`, once its function has been called."""
        self.notes: dict[str, Any] = {}
        """What hooks and error trackers have done. A handler's process sends them to the worker."""
        self.durable = None
        """The checkpoints, once the handler has made a durable call."""
        self.warnings: tuple[str, ...] | None = None
        """What the report will carry; not None if the cluster may add some."""
        self.started_work: Enqueues | None = None
        """The jobs that the handler has enqueued, once there are any."""
        self.task_call: tuple[Any, Mapping[str, Any]] | None = None
        """The `Parameters` of the task, and the arguments that it has got."""
        self._signals: dict[str, Signal] | None = None
        self._identity: object = None

    def identity(self) -> object:
        """Return what stands for this context in a record that must not keep it alive.

        An id and a token would not do: they repeat in another cluster, such as the next test's.
        """
        with _lock:
            if self._identity is None:
                self._identity = object()
            return self._identity

    def _signal(self, name: str) -> Signal:
        """Create signals on first use: most handlers never look at one."""
        with _lock:
            if self._signals is None:
                self._signals = {}
            if name not in self._signals:
                self._signals[name] = Signal()
            return self._signals[name]

    def begin_replay(self) -> None:
        """Create `durable` if calls are stored, so that a handler which makes none is checked."""
        table = self.delivery.durable
        if table is None or BATCH_NOTE in self.notes:
            return
        for each in table.checkpoints:
            if not is_internal(each.name):
                self.start_durable()
                return

    def start_durable(self) -> Durable:
        """Return `durable`, which is created on first use."""
        if BATCH_NOTE in self.notes:
            raise NonRetryable(
                "a batch function cannot make durable calls, because its jobs may be retried in "
                "other batches; make them in a task that calls this one, or in a follow-up"
            )
        if self.durable is None:
            create = self._access().durable
            assert create is not None
            # Threads may get here at once. One run wins, and the others are dropped unused.
            created = create(cast("ExecutionContext", self))
            with _lock:
                self.durable = self.durable or created
                self.warnings = self.warnings or ()
        return self.durable

    def note_snooze(self, snooze: Snooze) -> None:
        """Tell the durable run of a new `Snooze`. A batch has none; its worker snoozes each job."""
        if self.worker_access is not None and BATCH_NOTE not in self.notes:
            self.start_durable().expect(snooze)

    def limit_holder(self) -> RunLimits:
        """Return what makes holds, which a batch function may make too."""
        if BATCH_NOTE not in self.notes:
            return self.start_durable().acquisitions
        create = self._access().durable
        assert create is not None
        # A hold stores nothing, so the run is not kept.
        return create(cast("ExecutionContext", self)).acquisitions

    def enqueues(self) -> Enqueues:
        """Return `started_work`, which is created on first use (for the client)."""
        if self.started_work is None:
            table = self.delivery.durable
            created = Enqueues(self.delivery.execution_id, table.checkpoints if table else ())
            with _lock:
                self.started_work = self.started_work or created
        return self.started_work

    def _follow_ups(self) -> FollowUps:
        if self.durable is not None:
            # A replay skips the function, so its follow-up would be lost after a wait.
            self.durable.refuse_in_checkpoint("a follow-up")
        if self not in self.notes.get(BATCH_NOTE, (self,)):
            cast("ExecutionContext", self).warn(
                "the follow-ups of a whole batch go with one of its jobs, and are lost if the "
                "cluster refuses that job's completion. Add each to the context of its own job, "
                "from current_execution().batch"
            )
        with _lock:
            if self.follow_ups is None:
                self.follow_ups = FollowUps()
            return self.follow_ups

    def _access(self) -> WorkerAccess:
        if self.worker_access is None:
            raise RuntimeError("this context was not created by a worker, so it has no client")
        return self.worker_access

    @property
    def proxy_target(self) -> ProxyTarget | None:
        """The worker's client and loop; None in a handler's process, and in an inline test."""
        return None if self.worker_access is None else self.worker_access.target

    def log_fields(self) -> dict[str, object]:
        """Return what names this attempt in a log record."""
        job = self.delivery
        fields: dict[str, object] = {"task": job.task} if job.task else {}
        return fields | {
            "job_id": job.job_id,
            "execution_id": job.execution_id,
            "attempt": job.attempt,
        }

    def masker(self) -> Masker | None:
        """Return the masker; None if the job has no sensitive arguments."""
        if MASKER_NOTE not in self.notes and (names := names_in(self.delivery.payload)):
            self.notes[MASKER_NOTE] = Masker(names, arguments_in(self.delivery.payload))
        return self.notes.get(MASKER_NOTE)

    def annotations(self) -> dict[str, Any]:
        """Return the fields `progress` and `warnings` of the attempt's report."""
        packed = self.packed_progress
        progress = None if packed is None else msgspec.Raw(packed)
        return {"progress": progress, "warnings": self.warnings}

    def add_output(self, data: bytes, replaces: bytes = b"") -> None:
        """Append to the attempt's output, from any thread."""
        if self.output is None:
            self.output = AttemptOutput()
        self.output.replace(replaces, data)

    def set_packed_progress(self, packed: bytes) -> None:
        self.packed_progress = packed
        if self.worker_access is not None:
            self.worker_access.on_progress(self.delivery.token)

    def lapse(self, why: str | LeaseLost) -> None:
        """Mark the lease as lost here, although the cluster may still accept its outcome."""
        if self.loss is None:
            if isinstance(why, str):
                why = LeaseLost(f"{self.delivery.execution_id}, token {self.delivery.token}: {why}")
            self.loss = why
            self.may_finish = False
            self._interrupt(self._signal("lost"))

    def forfeit(self) -> None:
        """Record that the handler may end early, so that its outcome is void without a lease."""
        self.notes[_FORFEITED_NOTE] = True

    def lose(self, why: str | LeaseLost) -> None:
        """Mark the lease as lost, and the outcome as void."""
        self.forfeit()
        self.lapse(why)

    def is_void(self) -> bool:
        """Whether the handler's outcome must not be reported.

        After a mere `lapse`, that is so only if the handler has been cancelled, or has learned of
        the loss from a signal, an attribute or an exception. It may then have returned early.
        """
        if self.loss is None:
            return False
        is_seen = self._signal("lost")._was_seen or self._signal("interrupted")._was_seen
        return is_seen or _FORFEITED_NOTE in self.notes

    def note_interruption(self) -> None:
        """Record that an exception is raised in the handler to make it stop."""
        self.notes[_INTERRUPTION_NOTE] = True

    def check_return(self) -> None:
        """Raise if the handler has caught its interruption, and so may have skipped work.

        One that has found `stopping` or `cancelled` set returns on purpose. A check that has passed
        is final: a later interruption reaches only hooks or middleware, when the work is done.
        """
        has_caught = _INTERRUPTION_NOTE in self.notes and _RETURNED_NOTE not in self.notes
        if has_caught and not any(self._signal(x)._was_seen for x in ("stopping", "cancelled")):
            cast("ExecutionContext", self).raise_if_cancelled()
        self.notes[_RETURNED_NOTE] = True

    @property
    def is_only_start(self) -> bool:
        """Whether an interruption must fail this attempt, because the job has no other."""
        if self.delivery.max_attempts > 1 or IDLE_NOTE in self.notes:  # no step is cut off
            return False
        # A cancelled job never does its work again. A release ends it, or begins its clean-up.
        return not (self.is_cancelled or cast("ExecutionContext", self).cleaning_up)

    @property
    def is_cancelled(self) -> bool:
        """The worker's view of `cancelled`. Reading that counts as the handler's own check."""
        return self.must_stop and self._signal("cancelled")._is_set

    def has_lapsed(self) -> bool:
        """Whether the lease is lost, but the outcome is still to be reported."""
        return self.loss is not None and not self.is_void()

    @property
    def is_interrupted(self) -> bool:
        """The state of `interrupted`."""
        return self.must_stop and self._signal("interrupted").is_set()

    def on_interrupt(self, callback: Callable[[], object]) -> AbstractContextManager[None]:
        """Like `interrupted.calling`, for the worker."""
        # A callback on `interrupted` would count as the handler having seen it; see `is_void`.
        return self._signal("for the worker").calling(callback)

    def cancel(self, may_finish: bool = False, overdue: bool = False) -> None:
        if overdue:
            self.notes.setdefault(OVERDUE_NOTE, may_finish)
        self.may_finish = may_finish
        self._interrupt(self._signal("cancelled"))

    def stop(self) -> None:
        """Signal that the worker is stopping."""
        self.may_finish = False
        self._interrupt(self._signal("stopping"))

    def _interrupt(self, reason: Signal) -> None:
        # `must_stop` is set first, so that a handler sees it as soon as a signal wakes it.
        self.must_stop = True
        reason.set()
        self._signal("interrupted").set()
        self._signal("for the worker").set()

    def _add_warning(self, text: str) -> bool:
        """Return whether the text is new, and there was room for it."""
        delivered = self.delivery.durable
        with _lock:
            known = self.warnings or ()
            # Each replay of a durable task gives its warnings again.
            is_known = text in known or (delivered is not None and text in delivered.warnings)
            if is_known or len(known) >= _MAX_WARNINGS:
                return False
            self.warnings = (*known, text)
        return True


class ExecutionContext(DurableMethods, _WorkerSide):
    """One attempt of an execution, as its handler sees it.

    To protect side effects, use `idempotency_key` (the same on every attempt) or `token` (the
    fencing token, which increases with every lease so that a store can reject an older holder).

    The signals `lost`, `cancelled` and `stopping` ask a handler to stop, and `interrupted` is set
    with any of them. Each is truthy once set (``if context.lost:``). An async handler is then
    cancelled. A thread cannot be cancelled, so a plain handler should call `raise_if_cancelled`
    regularly. A process is notified, and killed after a grace period.

    Attributes:
        delivery: The `Delivery` that the worker received.
    """

    __slots__ = ()

    if TYPE_CHECKING:

        def __init__(self, delivery: Delivery) -> None: ...

    @property
    def error(self) -> LeaseLost | None:
        """Why `lost` is set; None if it is not."""
        if (loss := self.loss) is not None:
            # A handler that has seen the loss may return early, so its outcome
            # must not be reported.
            self.forfeit()
        return loss

    @property
    def lost(self) -> Signal:
        """Set when the lease is lost or `timeout_ms` is over.

        The outcome of a handler that has found it set is ignored, as is any after a timeout.
        """
        return self._signal("lost")

    @property
    def cancelled(self) -> Signal:
        """Set when the job is cancelled. A handler that finds it set and returns succeeds."""
        return self._signal("cancelled")

    @property
    def stopping(self) -> Signal:
        """Set when the worker stops and its grace period is over.

        A handler that finds it set and returns has ended early on purpose, and succeeds.
        """
        return self._signal("stopping")

    @property
    def interrupted(self) -> Signal:
        """Set together with any of the other three signals."""
        return self._signal("interrupted")

    @property
    def client(self) -> Client:
        """The worker's client, for async handlers: ``await send.submit(context.client, …)``.

        Do not close it. A job that it creates exists even if this attempt then fails.
        """
        target = self._access().target
        if target is None:
            raise RuntimeError("a handler in a process has only context.sync_client")
        return target.client

    @property
    def sync_client(self) -> SyncClient:
        """The worker's client with blocking methods, for handlers in threads and processes."""
        return self._access().sync_client

    @property
    def step(self) -> StepContext | None:
        """The workflow's id and this step's name; None outside a workflow."""
        return self.delivery.step

    @property
    def batch(self) -> Sequence[ExecutionContext]:
        """In a batch function, the context of each item's job, in order; else only this one."""
        return tuple(self.notes.get(BATCH_NOTE, (self,)))

    def follow_up(self, *jobs: FollowUp | Iterable[FollowUp]) -> None:
        """Create these one-time jobs if this attempt succeeds: ``follow_up(send.step("ann"))``.

        The completion carries them, so they exist exactly once, however often the handler runs.
        They belong to no workflow, and may be given in lists. Raises ValueError beyond 1,000 jobs.
        """
        self._follow_ups().add_jobs(jobs)

    def add_steps(self, *steps: Steps | Mapping[str, NewStep]) -> None:
        """Add steps, and those they wait for, to this step's workflow if this attempt succeeds.

        They exist exactly once, and the steps that wait for this one also wait for them. Outside a
        workflow they start a new one. Raises ValueError beyond 20,000 steps.

        An added step is named `PARENT/STEP`. Added steps can wait only for each other, and can add
        further steps themselves.

        Args:
            *steps: Results of `Task.step`, lists of them, or `NewStep`s by name.
        """
        self._follow_ups().add_steps(steps)

    def progress(self, value: Any) -> None:
        """Publish this attempt's progress, which is shown with the execution.

        Call it as often as you like, from any thread. The latest value is sent with every
        heartbeat, the first time within about a second, and with the attempt's outcome.

        Args:
            value: JSON-compatible data of at most 1 KiB, such as ``{"rows": 12_000}``. A percentage
                such as ``40``, or ``{"done": 3, "total": 10}``, is shown as a bar. Any other value
                is ignored, with a warning on the execution.
        """
        try:
            packed = pack_progress(value)
        except (TypeError, ValueError) as error:
            if _BAD_PROGRESS_NOTE not in self.notes:  # each value would give another text
                self.notes[_BAD_PROGRESS_NOTE] = True
                self.warn(f"a progress value was ignored: {error}")
        else:
            self.set_packed_progress(packed)

    def warn(self, text: str) -> None:
        """Log a warning, and store it with the execution when this attempt ends or suspends.

        Call it from any thread. Sensitive arguments are masked. A text that the execution already
        has is ignored, as is any after the first 10 of a run. A text has at most 1,000 characters.
        """
        if not isinstance(text, str):
            raise TypeError(f"warn takes a string, got {type(text).__name__}")
        if (masker := self.masker()) is not None:
            text = masker.mask(text)
        text = clip(text, _MAX_WARNING_CHARS).encode(errors="replace").decode()
        if not self._add_warning(text):
            return
        log.warning("execution %s: %s", self.execution_id, text)
        if not is_called_by_user():
            # Timeball's own warnings are mistakes in the task, which a test should show.
            report_to_test(text)

    @property
    def execution_id(self) -> str:
        """The id of the execution, which `Task.job` takes; the same on every attempt."""
        return self.delivery.execution_id

    @property
    def job_id(self) -> str:
        """The id of the execution's job."""
        return self.delivery.job_id

    @property
    def queue(self) -> str:
        """The name of the job's queue."""
        return self.delivery.queue

    @property
    def tenant(self) -> str | None:
        """The job's tenant as text, or None. A batch has one only if all its jobs have the same."""
        return passed_on(self).get("tenant")

    @property
    def payload(self) -> Any:
        """The job's payload."""
        return self.delivery.payload

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers of a task's job, read-only. The jobs that it enqueues inherit them."""
        stored = headers_in(self.delivery.payload)
        return MappingProxyType({k: v for k, v in stored.items() if not is_reserved(k)})

    @property
    def token(self) -> int:
        """The fencing token of this attempt."""
        return self.delivery.token

    @property
    def attempt(self) -> int:
        """The number of this attempt, starting at 1."""
        return self.delivery.attempt

    @property
    def max_attempts(self) -> int:
        """The number of attempts that the retry policy allows."""
        return self.delivery.max_attempts

    @property
    def nominal_ms(self) -> int:
        """The scheduled time of this execution, in epoch milliseconds."""
        return self.delivery.nominal_ms

    @property
    def scheduled_at(self) -> datetime:
        """The scheduled time of this execution, in UTC; the same on every attempt.

        The children, steps, reruns and continuations of a schedule's run get the time of that run.
        """
        run_ms = self.delivery.scheduled_ms
        return _utc(self.nominal_ms if run_ms is None else run_ms)

    @property
    def previous_success_at(self) -> datetime | None:
        """The `scheduled_at` of the schedule's latest earlier run that succeeded, or None.

        It is fixed when this run begins, so it is the same on every attempt and after a replay.
        A run that covers the period from it to `scheduled_at` leaves no gap after a run that was
        skipped, was missed or has failed. It is None before the first success, and for a job that
        has no time from a schedule.
        """
        previous_ms = self.delivery.previous_success_ms
        return None if previous_ms is None else _utc(previous_ms)

    @property
    def scheduled_at_local(self) -> datetime:
        """`scheduled_at` in the zone of the job's schedule, or else of its task or app, or UTC."""
        zone = self.delivery.time_zone or (self.task_call and self.task_call[0].time_zone) or UTC
        return self.scheduled_at.astimezone(ZoneInfo(zone) if isinstance(zone, str) else zone)

    @property
    def idempotency_key(self) -> str:
        """A key for deduplicating side effects; the same on every attempt of this execution.

        Unlike `execution_id`, it differs between clusters. It has at most 41 characters.
        """
        return self.delivery.idempotency_key

    def raise_if_lost(self) -> None:
        """Raise `LeaseLost` if the lease is lost. Call this before a side effect."""
        if self.loss is not None:
            self.forfeit()
            raise self.loss

    def raise_if_cancelled(self) -> None:
        """Raise `LeaseLost` or `ExecutionCancelled` if the handler should stop. Thread-safe."""
        self.raise_if_lost()
        if not self.must_stop:
            return
        if self.is_cancelled:
            self.note_interruption()
            raise ExecutionCancelled("the job was cancelled")
        if self._signal("stopping")._is_set:  # `is_set` would count as the handler's own check
            self.note_interruption()
            raise ExecutionCancelled("the worker is stopping")


CURRENT = cast(ContextVar[ExecutionContext], EXECUTION)
"""The execution that this task or thread handles (the worker sets this)."""
calling_context = cast(Callable[[], ExecutionContext | None], calling_execution)
"""Like `CURRENT`, but also in a thread of a pool to which the execution has given work."""


@overload
def current_execution(*, required: Literal[True] = True) -> ExecutionContext: ...
@overload
def current_execution(*, required: bool) -> ExecutionContext | None: ...
def current_execution(*, required: bool = True) -> ExecutionContext | None:
    """Return the context of the running handler or task: async, in a thread or in a process.

    Raises RuntimeError outside a handler, including in a thread that the handler started itself.
    With `required=False` it returns None there, for code that is also called directly.
    """
    context = CURRENT.get(None)
    if context is None and required:
        raise RuntimeError(
            "current_execution() was called outside a handler or task; enqueue the task instead "
            "of calling it, or use current_execution(required=False), which returns None here"
        )
    return context


def masker_of(context: ExecutionContext | None) -> Masker | None:
    """Return the masker of an attempt; None if its job has no sensitive arguments."""
    return None if context is None else context.masker()


def mark_sensitive(
    context: ExecutionContext, names: Collection[str], decoded: Mapping[str, Any] | None = None
) -> None:
    """Record the values to mask, before the task can change them.

    `names` are the task's own sensitive arguments, which a payload made by hand does not list.
    """
    payload = context.payload
    context.notes[MASKER_NOTE] = Masker(
        {*names, *names_in(payload)}, arguments_in(payload), decoded
    )


def _utc(time_ms: int) -> datetime:
    return datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time_ms)
