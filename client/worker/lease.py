"""One lease that a worker holds, and its local deadlines.

A lease is measured on the worker's monotonic clock from the moment that the claim, or the last
answered heartbeat, was SENT. The cluster counts from a later moment, so a lease never lasts longer
here than there: at its local deadline it is lost, with or without a network. `timeout_ms` is a
deadline too, counted from the handler's start for a reserved lease and from the claim for any
other. The lease may outlast it; see `stopping_handlers`. After a freeze the worker first asks the
cluster; see `transport/freezes.py`.

The cluster accepts an outcome until it has leased the execution again. So a lease that only runs
out here has *lapsed*: its handler is asked to stop, but one that ends without noticing is reported.
"""

# Compiled with mypyc.

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec

from timeball.client.durable.replay.cleanup import is_empty_cleanup
from timeball.client.handlers.batch_search import BatchSearch
from timeball.client.handlers.batches import call_delivery
from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.executors import HandlerSpec
from timeball.client.handlers.timeouts import AttemptTimedOut, time_out
from timeball.client.messages import STORED_KEY, Beat, Claimed, Delivery, Hold, is_reference
from timeball.client.store.objects import configured_store
from timeball.client.store.references import places_in

BEATS_PER_LEASE: Final = 3
"""A heartbeat is due after this fraction of the lease, so that two may fail."""
NEVER_MS: Final = 1 << 61
UNCALLED_NOTE: Final = "uncalled"
"""The note of a started job that has not reached its handler, as while its values are loaded."""
IMPORTING_NOTE: Final = "importing"
"""The note that a context has while its handler's process imports the code."""
ONLY_START: Final = (
    "the worker stopped before the task had finished, and the job has only one attempt; check what "
    "the task has done before you retry it, and give workers a longer --drain"
)
IMPORT_MS: Final = 60_000
"""How long that may take for a job with a timeout, unless the timeout is longer."""
_NOT_IMPORTED: Final = (
    "the task never started, because its process did not finish importing its module in time; "
    "look for code that blocks at import, or raise the timeout"
)
_OUTLIVED: Final = (
    "the attempt did not end in time while its worker process was replaced; give the job a "
    "timeout_ms, or raise --recycle-drain"
)

type Route = Callable[[ExecutionContext], HandlerSpec]
"""Chooses the handler of a delivery; raises if there is none."""

type Outcome = msgspec.Raw | BaseException | None
"""An encoded result, an error, or None for no result."""


class Lease:
    """A delivery, from its arrival until its report is acknowledged. Times are monotonic."""

    __slots__ = (
        "arrived_ms", "beat_due_ms", "beat_sent_ms", "began_s", "call", "cancellable", "context",
        "deadline_ms", "delivery", "expires_ms", "extended_ms", "finished", "handler", "in_doubt",
        "left_ms", "limit_ms", "may_delay_success", "needs_store", "paused_ms", "pauses",
        "progress_due_ms", "queue", "reserved", "slot_taken_s", "start_by_s", "started",
        "started_wall_ms", "stored_bytes", "task", "timed_out",
    )  # fmt: skip

    def __init__(
        self, delivery: Delivery, queue: str, sent_ms: int, now_ms: int, reserved: bool
    ) -> None:
        self.delivery = delivery
        self.queue = queue
        self.context = ExecutionContext(delivery)
        self.needs_store = has_references(delivery)
        """Whether its handler starts only if the object store works, as a rule to load values."""
        self.stored_bytes = 0
        """The size of its values in the object store, as far as the worker has met them."""
        self.reserved = reserved
        """Whether the cluster still regards the attempt as prefetched and not started."""
        self.arrived_ms = now_ms
        self.handler: HandlerSpec | None = None
        """Set when it takes a slot, unless it is routed only inside middleware."""
        self.call: BatchCall | None = None
        """The call that it shares with other jobs, until it is reported."""
        self.start_by_s = 0.0
        """If it uses a limit and is buffered, the time after which it must not get a slot."""
        self.expires_ms = NEVER_MS
        """From this time on its handler must not start, because the job has expired."""
        self.slot_taken_s = 0.0
        self.began_s = 0.0
        self.started = False
        self.started_wall_ms = 0
        self.finished = False
        """Whether only its report is outstanding."""
        self.may_delay_success = False
        """Whether a crowded leader allows its success to wait for others; see `gathering`."""
        self.task: asyncio.Task[None] | None = None
        self.paused_ms: int | None = None
        """While its execution is paused, when a response last said so."""
        self.cancellable = False
        """Whether cancelling the task would end the handler."""
        self.extended_ms = sent_ms
        self.in_doubt = False
        """Whether it may have ended in a freeze, and no heartbeat has been answered since."""
        self.beat_sent_ms = 0
        self.progress_due_ms = NEVER_MS
        self.limit_ms = NEVER_MS
        """When `timeout_ms` is over at the latest."""
        self.pauses = self.left_ms = 0
        """The transfers that pause the timeout, and what is left of it meanwhile."""
        self.timed_out = False
        """Whether `deadline_ms` is the attempt's timeout rather than the end of the lease."""
        length_ms = delivery.lease_ms
        # The cluster counts this timeout from the grant. That of a reserved lease begins only with
        # its handler.
        if delivery.timeout_ms and not reserved:
            self.limit_ms = now_ms + delivery.timeout_ms
            self.timed_out = delivery.timeout_ms < length_ms
            length_ms = min(length_ms, delivery.timeout_ms)
        self.deadline_ms = sent_ms + length_ms
        self.beat_due_ms = sent_ms + length_ms // BEATS_PER_LEASE

    @property
    def id_and_token(self) -> Hold:
        return Hold(self.delivery.execution_id, self.delivery.token)

    @property
    def has_called_handler(self) -> bool:
        return self.started and UNCALLED_NOTE not in self.context.notes

    @property
    def may_be_released(self) -> bool:
        """False if the job has only one attempt, and running it again could repeat its work."""
        return not (self.has_called_handler and self.context.is_only_start)

    @property
    def release(self) -> Hold:
        delivery = self.delivery
        # A job whose handler was never called gives its share of rate limits back.
        return Hold(delivery.execution_id, delivery.token, not self.has_called_handler)

    def runs_in_loop(self) -> bool:
        """Whether it needs a task, for its handler, middleware, values or an empty clean-up."""
        if self.handler is None or self.handler.run_in == "loop" or self.needs_store:
            return True
        return self.delivery.durable is not None and is_empty_cleanup(self.delivery)

    def start_timeout(self, now_ms: int) -> None:
        """Count `timeout_ms` from now."""
        self.limit_ms = now_ms + self.delivery.timeout_ms
        self._clip_deadline()

    def check_timeout(self, now_ms: int) -> None:
        """Time out a handler that has just ended, if it blocked the timer that would have."""
        if self.limit_ms <= now_ms:
            self.timed_out = True
            self.expire()

    def leases(self) -> list[Lease]:
        """Return the leases that it stands for."""
        return [self]

    def limit(self, at_ms: int) -> None:
        """Give an attempt without a timeout one."""
        self.limit_ms = at_ms
        self._clip_deadline()

    def pause_timeout(self, now_ms: int) -> None:
        """Stop counting `timeout_ms`. The deadline moves only with the next heartbeat."""
        self.pauses += 1
        if self.pauses == 1:
            self.left_ms = self.limit_ms - now_ms
            self.limit_ms = NEVER_MS

    def resume_timeout(self, now_ms: int) -> None:
        """Undo one `pause_timeout`."""
        self.pauses -= 1
        if not self.pauses:
            self.limit(now_ms + self.left_ms)

    def outlast_timeout(self, now_ms: int) -> bool:
        """Keep the lease if only the timeout of its handler is over. Return whether it is kept."""
        if self.finished or self.limit_ms > now_ms:
            return False
        self.limit_ms = NEVER_MS
        self.deadline_ms = self.extended_ms + self.delivery.lease_ms
        return self.deadline_ms > now_ms

    def outlast_freeze(self, now_ms: int) -> None:
        """Keep the lease for as long as one heartbeat may take, and make that heartbeat due.

        It gets that time only once without an answer. Otherwise C code that holds the GIL again
        and again would keep a job running beside its next attempt.
        """
        answer_by_ms = now_ms + self.delivery.lease_ms // BEATS_PER_LEASE
        if self.deadline_ms < answer_by_ms and not self.in_doubt:
            self.extended_ms = now_ms  # the response to an earlier heartbeat is outdated
            self.beat_due_ms = now_ms
            self.deadline_ms = answer_by_ms
            self._clip_deadline()
            self.in_doubt = True  # last, because the watchdog's thread may be checking too

    def extend(self, sent_ms: int, remaining_ms: int) -> None:
        """Apply the response to a heartbeat. Less than a whole lease ends with the timeout."""
        if sent_ms >= self.extended_ms:  # else a later heartbeat was answered first
            whole_ms = self.delivery.lease_ms
            self.extended_ms = sent_ms
            self.in_doubt = False
            self.timed_out = self.delivery.timeout_ms > 0 and remaining_ms < whole_ms
            self.deadline_ms = sent_ms + remaining_ms
            self._clip_deadline()

    def next_beat(self, now_ms: int, reports_timeout: bool, stopping: bool = False) -> Hold | Beat:
        """Build a heartbeat that is sent now, with the latest progress."""
        delivery = self.delivery
        self.beat_sent_ms = now_ms
        self.progress_due_ms = NEVER_MS
        self.beat_due_ms = now_ms + delivery.lease_ms // BEATS_PER_LEASE
        # Any other heartbeat would tell the cluster that a reserved lease has started.
        buffered = self.reserved and not self.started
        packed = self.context.packed_progress
        reports_timeout = reports_timeout and delivery.timeout_ms > 0
        # `Hold` has none of the optional fields, which most heartbeats do not need.
        if not (buffered or reports_timeout or packed or stopping):
            return self.id_and_token
        progress = None if packed is None else msgspec.Raw(packed)
        return Beat(
            execution_id=delivery.execution_id,
            token=delivery.token,
            progress=progress,
            buffered=buffered,
            reports_timeout=reports_timeout,
            stopping=stopping,
        )

    def expire(self) -> None:
        """Mark the lease as lost because its local deadline has passed."""
        if self.timed_out:
            timeout_ms = self.delivery.timeout_ms
            why = (
                f"the attempt exceeded its timeout_ms of {timeout_ms}" if timeout_ms else _OUTLIVED
            )
            if IMPORTING_NOTE in self.context.notes:
                why = _NOT_IMPORTED
            time_out(self.context, self.task, why)
        else:
            self.context.lapse("no heartbeat succeeded before the lease expired")

    def _clip_deadline(self) -> None:
        if self.limit_ms <= self.deadline_ms:
            self.deadline_ms = self.limit_ms
            self.timed_out = True


class BatchCall(Lease):
    """Stands for the leases of `jobs` in the buffer and in a slot. The cluster does not know it.

    `search` has the jobs of the calls that follow in the same slot. `held` has the outcomes of
    failed probes: in an outage, all jobs are reported together, so that they stay one batch.
    """

    __slots__ = ("held", "jobs", "search")

    def __init__(self, jobs: list[Lease], search: BatchSearch[Lease] | None = None) -> None:
        first = jobs[0]
        delivery = call_delivery(first.delivery)
        super().__init__(
            delivery=delivery,
            queue=first.queue,
            sent_ms=first.arrived_ms,
            now_ms=first.arrived_ms,
            reserved=False,
        )
        # Each job has its own deadline, and `follow_jobs` passes their end on to the call.
        self.limit_ms = self.deadline_ms = NEVER_MS
        self.jobs = jobs
        self.search: BatchSearch[Lease] = search or BatchSearch(delivery.token)
        self.held: dict[Lease, Outcome] = {}
        for job in jobs:
            job.call = self

    def leases(self) -> list[Lease]:
        return [job for job in [*self.jobs, *self.search.waiting(), *self.held] if not job.finished]

    def runs_in_loop(self) -> bool:
        return True

    def follow_jobs(self) -> bool:
        """Interrupt the call if all of its jobs are, and return whether they are; in any thread."""
        jobs = self.jobs
        if not jobs or not all(job.context.must_stop for job in reversed(jobs)):
            return False
        contexts = [job.context for job in jobs]
        for context in contexts:
            if isinstance(context.loss, AttemptTimedOut):
                time_out(self.context, self.task, context.loss.why)
                return True
        if contexts[0].loss is None:
            self.context.cancel()
        else:
            self.context.lapse(contexts[0].loss)
        return True


def has_references(delivery: Delivery) -> bool:
    """Return whether a delivery may refer to the object store. Most need no further call."""
    payload = delivery.payload
    durable = delivery.durable
    step = delivery.step
    if durable is not None and any(is_reference(each.value) for each in durable.checkpoints):
        return True
    if step is not None and any(is_reference(each.result) for each in step.parents or ()):
        return True
    # The parents were too many to be delivered, and their results may be in the store.
    if step is not None and step.parents is None and configured_store() is not None:
        return True
    if not isinstance(payload, dict):
        return False
    # The type hints of a call can be in the store too.
    if STORED_KEY in payload or "types" in payload:
        return is_reference(payload) or any(places_in(payload))
    args = payload.get("args")
    if isinstance(args, dict):
        for value in args.values():
            # "kwargs" marks a Django task's call, whose arguments are one level deeper.
            if isinstance(value, dict) and (STORED_KEY in value or "kwargs" in value):
                return any(places_in(payload))
    return False


def leases_of(claimed: Claimed, queue: str, sent_ms: int, now_ms: int) -> list[Lease]:
    """Return the leases of the response to a claim that was sent at `sent_ms`."""
    reserved = claimed.reserved
    leases = [
        Lease(delivery=one, queue=queue, sent_ms=sent_ms, now_ms=now_ms, reserved=reserved)
        for one in claimed.executions
    ]
    for place, left_ms in enumerate(claimed.expires_in_ms):
        if left_ms is not None:
            leases[place].expires_ms = now_ms + left_ms
    return leases
