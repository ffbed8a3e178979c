"""Leases and fencing: claim, start, progress, success, failure, release and expiry.

Every node applies these rules to committed entries. A plain job passes `claim` and `succeed`.
The leader chooses what to lease, but from a state that is older than the entry, and its timers are
not trusted. So `_lease` checks every condition again.

Every report carries a fencing token. It is accepted if and only if that token is the latest one
granted for the execution, the execution is not terminal, and the holder has not already failed or
released it. So a report that arrives after the lease expired is still accepted until another worker
claims the execution, which saves running the job again. After that it is rejected as stale.

A reserved lease may wait in its worker's buffer. Until it is started, releasing it keeps the
execution's place in its queue. Its worker runs a last attempt only after the start is committed, so
a last attempt that expires unstarted has never run, and is released instead of counted.

A worker may report a timeout while the handler still runs. The attempt then has an error but stays
open, so it keeps its concurrency limits and is not retried until its lease ends.

An execution's *table* has its checkpoints, parent, pause and pinned version. Most have none, and
skip the rules for those. A test of `store.level` keeps a newer rule off until all nodes know it.
"""

# Compiled with mypyc.

from typing import Final

from msgspec.structs import astuple

from timeball.cluster.state.apply import cancellation, deadlines, unused_keys
from timeball.cluster.state.apply.budget import shed_details
from timeball.cluster.state.apply.durable import backpressure, pins, streams
from timeball.cluster.state.apply.durable.tables import set_progress
from timeball.cluster.state.apply.executions import (
    CLEANUP_FAILED,
    finish,
    give_up_cleanup,
    lease_execution,
    reschedule,
)
from timeball.cluster.state.apply.limit_usage import admit, give_back, note_start
from timeball.cluster.state.apply.timetables import died
from timeball.cluster.state.indexes.dedup import RememberedClaim
from timeball.cluster.state.indexes.durable import Need, Shortage
from timeball.cluster.state.model import dead_reasons
from timeball.cluster.state.model.attempts import UNCOUNTED, Attempt, Outcome
from timeball.cluster.state.model.backoff import backoff_ms
from timeball.cluster.state.model.batches import refund_if_shared
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.expiry import expires_by
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.run_facts import may_repeat, retry_of
from timeball.cluster.state.model.timetables import waits
from timeball.cluster.state.model.transitions import TERMINAL, TransitionEvent, move
from timeball.cluster.state.schema import bounds, feature_levels
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.definitions import AttemptError, Options
from timeball.cluster.state.schema.operations import (
    Claim,
    Expire,
    Fail,
    Failure,
    Release,
    ReportProgress,
    Start,
    Succeed,
    Success,
)
from timeball.cluster.state.schema.results import ItemResult
from timeball.cluster.state.store import Store

# Module constants: reading an enum member from its class takes ten times as long.
_SCHEDULED: Final = ExecutionState.SCHEDULED
_LEASED: Final = ExecutionState.LEASED
_RUNNING: Final = ExecutionState.RUNNING
_DONE: Final = ExecutionState.SUCCEEDED
_SUCCEED: Final = TransitionEvent.SUCCEED
_LEASED_EVENT: Final = EventKind.LEASED
_LEASED_STATE: Final[int] = int(ExecutionState.LEASED)
_OPEN: Final = Outcome.OPEN
_SUCCEEDED: Final = Outcome.SUCCEEDED
_ACCEPTED: Final = ItemResult.ACCEPTED
_DUPLICATE: Final = ItemResult.DUPLICATE
_LATE_OUTCOMES: Final = frozenset({Outcome.OPEN, Outcome.LEASE_EXPIRED, Outcome.TIMED_OUT})
"""Outcomes of the latest attempt for which its holder's report is still accepted."""
RESULT_REFUSED: Final = "ResultRefused"
"""The error type of an attempt for whose result there was no room."""
NO_ROOM_FOR_RESULT: Final = (
    "the cluster's memory budget has no room for the result of this step: return less, let other"
    " work finish, or give the nodes more memory"
)
_OVER_QUOTA: Final = (
    "with this result, the workflow alone would exceed its queue's quota (`max_bytes`) by more than"
    " 4 MiB: return less, or raise the quota"
)
_SMALL_RESULT: Final = 256
"""A result of up to this many bytes is always accepted, so that work can end in a full cluster."""


def claim(store: Store, operation: Claim) -> list[int]:
    """Lease the executions that are eligible, and return a token or 0 for each.

    Every lease of a worker is granted here. A worker repeats a request id if the response was lost.
    It then gets the leases that it still holds, which would otherwise expire, and nothing new.
    """
    wanted = operation.executions
    request_id = operation.request_id
    if (
        not 0 < operation.lease_ms <= bounds.MAX_DURATION_MS
        or len(request_id) > bounds.MAX_KEY_CHARS
    ):
        return [0] * len(wanted)  # a rule must not raise, because that would halt every node
    if request_id:
        remembered = remembered_claim(store, request_id)
        if remembered is not None:
            tokens_by_name = {(job, nominal_ms): token for job, nominal_ms, token in remembered}
            return [tokens_by_name.get(name, 0) for name in wanted]
    if store.cluster_paused_ms:
        return [0] * len(wanted)
    # Compiled code reads a struct's fields slowly, so these are read once for all executions.
    worker = operation.worker[: bounds.MAX_WORKER_CHARS]
    lease_ms = operation.lease_ms
    reserve = operation.reserve
    # A token follows from the entry's index and the position in it, so a refusal uses one up too.
    token = store.number_tokens(len(wanted))
    tokens: list[int] = []
    is_draining = bool(store.draining_versions) and pins.is_draining(store, operation.offered)
    for job, nominal_ms in wanted:
        if is_draining and pins.is_new_work(store.execution(job, nominal_ms), operation.tasks):
            leased = False  # the leader may have bound the claim before its version began to drain
        else:
            leased = _lease(store, job, nominal_ms, token, worker, lease_ms, operation, reserve)
        tokens.append(token if leased else 0)
        token += 1
    granted = tokens if all(tokens) else [one for one in tokens if one]
    store.counters.claimed += len(granted)
    # A claim that got nothing is not remembered, so the leader can bind it to other executions.
    if request_id and granted:
        store.claims.add(RememberedClaim(request_id, store.log_time_ms, granted))
    return tokens


def remembered_claim(store: Store, request_id: str) -> list[tuple[int, int, int]] | None:
    """Return the leases (job, nominal_ms, token) that a claim still holds; None if unknown."""
    record = store.claims.find(request_id, store.log_time_ms, store.settings.claim_memory_ms)
    if record is None:
        return None
    held = [store.leased[token] for token in record.numbers() if token in store.leased]
    return [(execution.job.id, execution.nominal_ms, execution.token) for execution in held]


def _lease(
    store: Store,
    job_id: int,
    nominal_ms: int,
    token: int,
    worker: str,
    lease_ms: int,
    operation: Claim,
    reserve: bool,
) -> bool:
    """Grant one lease, or return False. The leader reschedules an execution that is refused."""
    # This lookup lets a snapshot in progress copy the record first, and hides an execution outside
    # the queues of the caller's API key.
    execution = store.execution_to_change(job_id, nominal_ms)
    now_ms = store.log_time_ms
    # An earlier operation may have ended or leased it. A second lease would let two workers run it.
    if execution is None or execution.state is not _SCHEDULED:
        return False
    # Its schedule forbids overlap, and another occurrence is running or goes first.
    if waits(execution, store.level):
        return False
    # The pause may have been committed after the leader chose the execution.
    if execution.is_paused or store.is_held_by_tenant(execution):
        return False
    # No attempt starts after the deadline. The leader's cancellation may be late, so this makes it.
    if store.deadlines.times and deadlines.cancel_if_overdue(store, execution):
        return False
    options = execution.job.options
    if options is not NO_OPTIONS:
        # An edit may have given the job another task or other tags than the leader saw.
        if not _can_run(operation, options):
            return False
        # No attempt starts at or after the expiry. The leader proposes to skip the execution.
        if expires_by(execution, now_ms):
            return False
    # A pinned run stays on the version that began it: other code may not fit its checkpoints.
    if execution.table is not None and not pins.may_lease(execution, operation.offered):
        return False
    if store.debounced.count and _is_debouncing(store, execution):
        return False
    claimed_ms = execution.due_ms  # when the worker may start
    if claimed_ms <= now_ms:
        claimed_ms = now_ms
    elif claimed_ms > now_ms + bounds.MAX_LOOKAHEAD_MS:
        # Never early. The leader may lease only this far ahead, and holds the response until then.
        return False
    elif execution.suspended:
        # Its lease ends its wait. A message that still comes before the wait's end must be in time.
        return False
    # The limits come last, because they take the lease's share when they allow it.
    if not admit(store, execution, token, claimed_ms):
        return False

    lease_execution(store, execution, token)
    # The claim counts the attempt. A job that kills its worker reports nothing, and would
    # otherwise be retried for ever.
    execution.attempts_used += 1
    number = 1 if execution.tries is None else execution.latest.number + 1
    # Here and for the event by position, because keywords cost an interpreted node time.
    attempt = Attempt(token, worker, lease_ms, claimed_ms, number, reserve)
    if execution.tries is None:
        execution.tries = attempt  # a single attempt needs no tuple
    else:
        _append_attempt(store, execution, attempt)
    if options is not NO_OPTIONS and options.pin:
        pins.begin(store, execution, operation.offered)
    queue = execution.job.queue
    due_ms = execution.due_ms
    store.events.add(
        _LEASED_EVENT, _LEASED_STATE, queue, job_id, nominal_ms, token, number, due_ms, worker, ""
    )
    return True


def _append_attempt(store: Store, execution: Execution, attempt: Attempt) -> None:
    """Add the attempt of a retry or a resumption to the earlier ones."""
    if store.level >= feature_levels.ANNOTATIONS and _continues_attempt(execution):
        attempt.progress = execution.latest.progress
    execution.tries = (*_attempts_to_keep(execution), attempt)
    store.recharge(execution)  # the memory budget counts its new size
    if execution.has_extra_state:
        # The task runs again from its last checkpoint, and would repeat the later stream items.
        streams.discard_unkept(store, execution)


def _continues_attempt(execution: Execution) -> bool:
    """Whether the next lease resumes a suspension, perhaps after a worker has released it."""
    table = execution.table
    return table is not None and table.has_suspended and execution.latest.outcome in UNCOUNTED


def _attempts_to_keep(execution: Execution) -> tuple[Attempt, ...]:
    """Make room for one more attempt. A suspension goes first, so that failures stay visible."""
    attempts = execution.attempts
    if execution.has_extra_state and len(attempts) >= bounds.ATTEMPTS_KEPT:
        for place, attempt in enumerate(attempts):
            if attempt.outcome is Outcome.SUSPENDED:
                return attempts[:place] + attempts[place + 1 :]
    return attempts[1 - bounds.ATTEMPTS_KEPT :]


def _is_debouncing(store: Store, execution: Execution) -> bool:
    """A debounced job waits for its turn. It is never leased ahead, as a submit may still come."""
    if execution.job.options.debounce is None:
        return False
    return execution.due_ms > store.log_time_ms or store.debounced.blocker_of(execution) is not None


def _can_run(operation: Claim, options: Options) -> bool:
    """Whether a claim has the tags and the task that a job needs."""
    if options.workflow is not None:
        return False  # such an occurrence is leased to the workflow that it starts, not to a worker
    requires = options.requires
    tasks = operation.tasks
    task = options.task
    if requires and not set(requires).issubset(operation.offered):
        return False
    return tasks is None or not task or task in tasks


def start(store: Store, operation: Start) -> list[ItemResult]:
    """Move leased executions to running."""
    return [_start(store, job, nominal_ms, token) for job, nominal_ms, token in operation.holds]


def _start(store: Store, job_id: int, nominal_ms: int, token: int) -> ItemResult:
    execution = store.execution_to_change(job_id, nominal_ms)
    if execution is None:
        return ItemResult.UNKNOWN
    if token in store.leased and execution.token == token:
        if execution.state is _RUNNING:
            return _DUPLICATE
        move(execution, TransitionEvent.START, _RUNNING)
        execution.latest.started_ms = store.log_time_ms
        if execution.latest.reserved:
            store.touched.append(execution)  # the leader counts `timeout_ms` from now
        store.events.of_execution(execution, EventKind.STARTED)
        return _ACCEPTED
    # A quick job's report often comes before the start that the leader proposes for it. That is
    # no sign of a stale worker, so it is not counted as one.
    is_latest = token > 0 and token == execution.token
    has_reported = is_latest and execution.latest.outcome not in _LATE_OUTCOMES
    if not (has_reported and store.level >= feature_levels.LATE_STARTS):
        store.counters.stale += 1
    return _stale_or_finished(execution, token)


def report_progress(store: Store, operation: ReportProgress) -> list[ItemResult]:
    """Store the latest progress of leased executions."""
    return [_report_progress(store, *item) for item in operation.items]


def _report_progress(
    store: Store, job_id: int, nominal_ms: int, token: int, progress: bytes
) -> ItemResult:
    execution = store.execution_to_change(job_id, nominal_ms)
    if execution is None:
        return ItemResult.UNKNOWN
    if execution.token != token or token not in store.leased:
        return _stale_or_finished(execution, token)
    return _ACCEPTED if set_progress(store, execution, progress) else ItemResult.TOO_LARGE


def succeed(store: Store, operation: Succeed) -> list[ItemResult]:
    """Complete executions and store their results."""
    return [succeed_one(store, item) for item in operation.items]


def succeed_one(store: Store, item: Success, has_room: bool = False) -> ItemResult:
    """Complete one execution. `has_room` means that the caller has checked `result_verdict`."""
    fields: tuple[int, int, int, bytes, int, bytes] = astuple(item)  # read more than once
    job_id, nominal_ms, token, result, started_ms, output = fields
    # An open lease has the latest token, so one lookup replaces the checks for most reports.
    execution = store.held(job_id, nominal_ms, token)
    if execution is None:  # the report is late, repeated or stale
        verdict = check_success(store, item)
        execution = store.execution_to_change(job_id, nominal_ms)
        if execution is None or verdict is not _ACCEPTED:
            return verdict
    if len(result) > bounds.MAX_RESULT_BYTES:
        return ItemResult.TOO_LARGE
    if len(result) > _SMALL_RESULT:
        verdict = _ACCEPTED if has_room else result_verdict(store, execution, result)
        if verdict is not _ACCEPTED:
            _refuse_result(store, execution, item, verdict)
            return verdict
        if execution.table is not None:  # it may have a parent, which keeps a copy
            backpressure.charge_result(store, execution, len(result))
    _close_attempt(store, execution, _SUCCEEDED, started_ms)
    execution.result = result
    if len(output) > 0:
        _keep_output(execution, output)
    finish(store, execution, _SUCCEED, _DONE)
    store.counters.succeeded += 1
    return _ACCEPTED


def _refuse_result(store: Store, execution: Execution, item: Success, verdict: ItemResult) -> None:
    """End the attempt of a child or a step whose result does not fit."""
    size = len(item.result)
    if verdict is ItemResult.NO_ROOM:
        # Room will come, so this uses no attempt. The shortage makes the leader deliver the
        # execution again only then. Waiting with the lease would block the work that frees room.
        need = Need(size, is_result=True, refused=size)
        store.durable.shortages.append(Shortage(execution, need))
        _release_attempt(store, execution)
        return
    failure = Failure(
        job=item.job,
        nominal_ms=item.nominal_ms,
        token=item.token,
        error_type=RESULT_REFUSED,
        message=_OVER_QUOTA if store.memory.fits(size) else NO_ROOM_FOR_RESULT,
        started_ms=item.started_ms,
        output=item.output,
    )
    _fail(store, failure)


def result_verdict(store: Store, execution: Execution, result: bytes) -> ItemResult:
    """Return `ACCEPTED` if there is room for a result; see `backpressure.result_verdict`.

    Only a result that a parent or a workflow keeps can be refused. Retention bounds the others.
    """
    is_kept = execution.table is not None or execution.job.id in store.workflows.steps_by_job
    if len(result) <= _SMALL_RESULT or not is_kept:
        return _ACCEPTED
    verdict = backpressure.result_verdict(store, execution, len(result))
    if verdict is ItemResult.NO_ROOM and not may_repeat(execution, store.level):
        return ItemResult.RESULT_REFUSED  # waiting for room means running again
    return verdict


def check_success(store: Store, item: Success) -> ItemResult:
    """Return the verdict that `succeed_one` would give, without completing the execution."""
    execution = store.execution(item.job, item.nominal_ms)
    if execution is None:
        return ItemResult.UNKNOWN
    verdict = check_report(store, execution, item.token, _SUCCEEDED)
    # The first result stays. "Duplicate" would tell the worker that its other result is stored.
    if verdict is _DUPLICATE and execution.result != item.result:
        store.counters.stale += 1
        return ItemResult.FINISHED
    if verdict is ItemResult.STALE:
        attempt = _attempt_of(execution, item.token)
        error = None if attempt is None else attempt.error
        if error is not None and error.error_type == RESULT_REFUSED:
            return ItemResult.RESULT_REFUSED  # a repeat gets the same verdict
    if verdict is _ACCEPTED and len(item.result) > bounds.MAX_RESULT_BYTES:
        return ItemResult.TOO_LARGE
    return verdict


def fail(store: Store, operation: Fail) -> list[ItemResult]:
    """Record failed attempts, then retry or dead-letter each execution."""
    return [
        _time_out(store, item) if item.timed_out else _fail(store, item) for item in operation.items
    ]


def _fail(store: Store, item: Failure) -> ItemResult:
    execution = store.execution_to_change(item.job, item.nominal_ms)
    if execution is None:
        return ItemResult.UNKNOWN
    verdict = check_report(store, execution, item.token, Outcome.FAILED)
    if verdict is not _ACCEPTED:
        return verdict
    attempt = _close_attempt(store, execution, Outcome.FAILED, item.started_ms)
    attempt.error = _error(item)
    if item.output:
        _keep_output(execution, item.output)
    store.counters.failed += 1
    _retry_or_die(
        store,
        execution,
        event=TransitionEvent.FAIL,
        attempt=attempt,
        retry_after_ms=item.retry_after_ms,
        non_retryable=item.non_retryable,
    )
    return verdict


def _time_out(store: Store, item: Failure) -> ItemResult:
    """Store a timeout that a worker reports, and end the attempt if its handler has stopped."""
    execution = store.execution_to_change(item.job, item.nominal_ms)
    if execution is None:
        return ItemResult.UNKNOWN
    verdict = check_report(store, execution, item.token, Outcome.TIMED_OUT)
    if execution.token != item.token or execution.state in TERMINAL:
        return verdict
    # A duplicate goes on: the leader may have ended the attempt first, but only the worker knows
    # where the handler was stuck.
    if verdict is not _ACCEPTED and verdict is not _DUPLICATE:
        return verdict
    attempt = execution.latest
    # Even an empty error is stored, because it tells `_expire` that the attempt has timed out.
    attempt.error = _error(item) or attempt.error or AttemptError()
    if item.output:
        _keep_output(execution, item.output)
    if attempt.outcome is _OPEN and not item.running:
        # A lost call of a batch uses no attempt, as another job may be to blame. Closing the
        # attempt first would shrink the batch size by which that is judged.
        refund_if_shared(execution, store.level)
        _close_attempt(store, execution, Outcome.TIMED_OUT, item.started_ms)
        store.counters.expired += 1
        _retry_or_die(
            store,
            execution,
            event=TransitionEvent.EXPIRE,
            attempt=attempt,
            retry_after_ms=item.retry_after_ms,
            non_retryable=item.non_retryable,
        )
    else:  # only the error and the output have changed, which the memory budget must count
        store.recharge(execution)
        shed_details(store, execution)
    return verdict


def _keep_output(execution: Execution, output: bytes) -> None:
    """Store the latest attempt's output, and drop the oldest beyond `OUTPUTS_KEPT`."""
    execution.latest.output = output[-bounds.MAX_OUTPUT_BYTES :]
    with_output = [attempt for attempt in execution.attempts if attempt.output]
    if execution.has_extra_state:  # earlier suspensions lose theirs first, so failures keep theirs
        earlier = with_output[:-1]
        suspended = [one for one in earlier if one.outcome is Outcome.SUSPENDED]
        others = [one for one in earlier if one.outcome is not Outcome.SUSPENDED]
        with_output = suspended + others + with_output[-1:]
    for attempt in with_output[: -bounds.OUTPUTS_KEPT]:
        attempt.output = b""


def _error(item: Failure) -> AttemptError | None:
    """Return a failure's error truncated to the limits; None if it has no details.

    The end of a backtrace is kept, because that is where the error was raised.
    """
    if not (item.error_type or item.message or item.backtrace):
        return None
    return AttemptError(
        item.error_type[: bounds.MAX_ERROR_TYPE_CHARS],
        item.message[: bounds.MAX_ERROR_MESSAGE_CHARS],
        item.backtrace[-bounds.MAX_BACKTRACE_CHARS :],
    )


def release(store: Store, operation: Release) -> list[ItemResult]:
    """Release leases. Each execution is due again at once, and the attempt does not count."""
    unstarted = set(operation.unstarted)
    return [
        _release(store, job_id=job, nominal_ms=nominal, token=token, unstarted=token in unstarted)
        for job, nominal, token in operation.holds
    ]


def _release(store: Store, job_id: int, nominal_ms: int, token: int, unstarted: bool) -> ItemResult:
    execution = store.execution_to_change(job_id, nominal_ms)
    if execution is None:
        return ItemResult.UNKNOWN
    verdict = check_report(store, execution, token, Outcome.RELEASED)
    if verdict is not _ACCEPTED:
        return verdict
    if unstarted:
        release_unstarted(store, execution)
    else:  # the handler may have run, so the lease keeps its cost at the rate limits
        _release_attempt(store, execution)
    return verdict


def release_unstarted(store: Store, execution: Execution, due_ms: int = 0) -> None:
    """Release a lease whose handler has not run. It keeps no share of a limit, and no version."""
    # This comes before the release, because only a lease that is still held gets its cost back.
    give_back(store, execution)
    pins.undo(store, execution)
    _release_attempt(store, execution, due_ms)
    unused_keys.free_key_of_job(store, execution)  # it may have been cancelled in a worker's buffer


def _release_attempt(store: Store, execution: Execution, due_ms: int = 0) -> None:
    """End the latest attempt without counting it."""
    if not due_ms:
        # One that only waited in a worker's buffer keeps its due time, and so its place in line.
        due_ms = execution.due_ms if is_unstarted_reservation(execution) else store.log_time_ms
    refund_attempt(store, execution, outcome=Outcome.RELEASED, started_ms=0, output=b"")
    if execution.cancel_requested and not execution.cleans_up:
        cancellation.resume_or_end(store, execution, TransitionEvent.RELEASE)
    else:
        reschedule(store, execution, TransitionEvent.RELEASE, due_ms)
        shed_details(store, execution)


def refund_attempt(
    store: Store, execution: Execution, outcome: Outcome, started_ms: int, output: bytes
) -> None:
    """Close the latest attempt, and take it off the attempts used. The caller moves on from it."""
    _close_attempt(store, execution, outcome, started_ms)
    if output:
        _keep_output(execution, output)
    # A late release may follow a replay, which has already refunded the attempt.
    execution.attempts_used = max(execution.attempts_used - 1, 0)
    store.counters.released += 1


def is_unstarted_reservation(execution: Execution) -> bool:
    """Whether an execution is held under a reserved lease whose start is not committed."""
    return execution.state is _LEASED and execution.latest.reserved


def expire(store: Store, operation: Expire) -> list[ItemResult]:
    """End expired leases, unless an earlier entry has already ended them."""
    return [_expire(store, *hold) for hold in operation.holds]


def _expire(store: Store, job_id: int, nominal_ms: int, token: int, timed_out: bool) -> ItemResult:
    execution = store.execution_to_change(job_id, nominal_ms)
    if execution is None:
        return ItemResult.UNKNOWN
    outcome = Outcome.TIMED_OUT if timed_out else Outcome.LEASE_EXPIRED
    # A report, and even the next claim, may have been committed since the leader proposed this.
    if execution.token != token or token not in store.leased:
        attempt = _attempt_of(execution, token)
        if attempt is not None and attempt.outcome is outcome:
            return _DUPLICATE
        return _stale_or_finished(execution, token)
    refund_if_shared(execution, store.level)  # in a batch, another job may be to blame
    # An earlier attempt may run before its start is committed, so only the last is known unused.
    is_last = execution.attempts_used >= retry_of(execution).max_attempts
    if is_last and is_unstarted_reservation(execution):
        release_unstarted(store, execution)
        return _ACCEPTED
    if execution.latest.error is not None:  # its worker has reported the timeout
        outcome = Outcome.TIMED_OUT
    attempt = _close_attempt(store, execution, outcome)
    store.counters.expired += 1
    _retry_or_die(store, execution, TransitionEvent.EXPIRE, attempt)
    return _ACCEPTED


def check_report(store: Store, execution: Execution, token: int, reported: Outcome) -> ItemResult:
    """Decide whether a report is accepted, a duplicate or stale. See the module docstring."""
    # An execution that was never leased has the token 0, which must end nothing.
    if token == execution.token and token:
        outcome = execution.latest.outcome
        if outcome is reported:
            return _DUPLICATE
        if execution.state in TERMINAL:
            store.counters.stale += 1
            return ItemResult.FINISHED
        if outcome in _LATE_OUTCOMES:
            return _ACCEPTED
    else:
        # A worker repeats a report whose response was lost, perhaps after the next attempt began.
        earlier = _attempt_of(execution, token)
        if earlier is not None and earlier.outcome is reported:
            return _DUPLICATE
    store.counters.stale += 1
    return ItemResult.STALE


def _stale_or_finished(execution: Execution, token: int) -> ItemResult:
    """Classify a token that holds no lease. Token 0 is never granted, so it is always stale."""
    latest = token == execution.token and token != 0
    return ItemResult.FINISHED if latest and execution.state in TERMINAL else ItemResult.STALE


def _retry_or_die(
    store: Store,
    execution: Execution,
    event: TransitionEvent,
    attempt: Attempt,
    retry_after_ms: int = -1,
    non_retryable: bool = False,
) -> None:
    """Retry, dead-letter or cancel an execution after a failed or expired attempt.

    A `retry_after_ms` from the worker replaces the policy's backoff, unless it is negative.
    """
    policy = retry_of(execution)
    reason = dead_reasons.reason_for(policy, execution, attempt, non_retryable)
    if execution.cancel_requested and not execution.cleans_up:
        # A cancelled execution is neither retried nor a dead letter. It may still clean up.
        cancellation.resume_or_end(store, execution, event)
    elif reason and execution.cancel_requested:
        give_up_cleanup(store, execution, event, CLEANUP_FAILED)
    elif reason:
        execution.reason = reason
        finish(store, execution, event, ExecutionState.DEAD)
        store.counters.died += 1
        # This pauses a schedule that has `pause_on_failure`.
        died(store, execution)
    else:
        if retry_after_ms < 0:
            used = max(execution.attempts_used, 1)
            retry_after_ms = backoff_ms(policy, execution.job.id, execution.nominal_ms, used)
        delay_ms = min(retry_after_ms, bounds.MAX_DURATION_MS)
        # After a late report it is scheduled already, and its lease's expiry has counted the retry.
        was_leased = execution.state is not _SCHEDULED
        due_ms = min(store.log_time_ms + delay_ms, bounds.MAX_TIME_MS)
        reschedule(store, execution, event, due_ms)
        # A report cannot be refused, and its error and output can be far larger than the job. So
        # they are cut down if memory is short.
        shed_details(store, execution)
        if was_leased and execution.state is _SCHEDULED:  # or it would expire before its retry
            store.counters.retried += 1


def _close_attempt(
    store: Store, execution: Execution, outcome: Outcome, started_ms: int = 0
) -> Attempt:
    """Record how the latest attempt ended. `started_ms` comes from the worker (0: unknown)."""
    tries = execution.tries
    attempt = tries if type(tries) is Attempt else execution.latest  # a first attempt saves a call
    attempt.outcome = outcome
    attempt.finished_ms = store.log_time_ms
    if started_ms and not attempt.started_ms:
        # The worker's clock may differ, so clamp its start time to keep events in order.
        attempt.started_ms = min(max(started_ms, attempt.claimed_ms), store.log_time_ms)
    elif started_ms and store.level >= feature_levels.REPORTED_STARTS:
        # The stored time is that of the first heartbeat, a third of a lease after the start.
        attempt.started_ms = min(max(started_ms, attempt.claimed_ms), attempt.started_ms)
    if started_ms and (store.start_windows or store.limits.size):
        note_start(store, execution, attempt)  # rate limits count from the real start
    if execution.table is not None and outcome not in UNCOUNTED:
        execution.table.continues = False  # so a retry is a new start, which rate limits count
    return attempt


def _attempt_of(execution: Execution, token: int) -> Attempt | None:
    for attempt in reversed(execution.attempts):
        if attempt.token == token:
            return attempt
    return None
