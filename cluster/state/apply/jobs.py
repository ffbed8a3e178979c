"""Creates and cancels jobs. Every node applies these rules to committed entries.

A plain job takes the way `create_jobs`, `create`, `_add_job`. It then has one scheduled execution,
which `leases` takes on. The API has validated the request, but the bounds are checked here again:
a rule must not raise, and a snapshot with an invalid record would not load.

Three things make a submit return an existing job, and they are tried in this order:

- The *request id* recognises a client's own retry. It gets the first result of the whole request.
  A *checksum* of the jobs tells a retry from another request that has the same id.
- The *idempotency key* is the user's name for one job. A *fingerprint* of the submit tells a
  repeat from a reuse. The key is *held* for a window of time, or until its job ends.
- A *debounced* submit is merged into the job that still waits with the same debounce key.

None of them adds a job, so they come before the limits: a full queue still answers a repeat.

A test of `store.level` keeps a newer rule off until all nodes know it, so their states stay equal.
"""

# Compiled with mypyc.

from hashlib import blake2b
from typing import Final

from msgspec.structs import astuple, replace
from mypy_extensions import mypyc_attr

from timeball.cluster.state.apply import budget, cancellation, unused_keys
from timeball.cluster.state.apply.debounce import debounced_due_ms, merge, refusal_of_merge
from timeball.cluster.state.apply.durable import endings, waiters
from timeball.cluster.state.apply.executions import add_execution, free_key_if_idle
from timeball.cluster.state.indexes.dedup import RememberedRequest
from timeball.cluster.state.indexes.idempotency_keys import (
    UNTIL_ENDED,
    IdempotencyKey,
    KeyName,
    MergedKey,
    OwnedKey,
    digest_of_tenant,
    key_name,
    short_fingerprint,
)
from timeball.cluster.state.indexes.key_costs import MAX_KEY_BYTES
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import (
    AT_INSTANT,
    NO_EXECUTIONS,
    NO_IMMEDIATE_RUN,
    Execution,
    ExecutionState,
    Job,
    JobState,
    Recurrence,
    Runs,
)
from timeball.cluster.state.model.schedule_records import copy_record, go_on_from
from timeball.cluster.state.model.sizes import (
    EXECUTION_BYTES,
    own_bytes,
    settings_bytes,
    string_bytes,
)
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import bounds, feature_levels
from timeball.cluster.state.schema.create_result import Created, CreateStatus
from timeball.cluster.state.schema.defaults import DEFAULT_KEY_RULE, DEFAULT_POLICY, NO_OPTIONS
from timeball.cluster.state.schema.definitions import KeyRule, Options, RetryPolicy, Timetable
from timeball.cluster.state.schema.operations import CreateJobs, NewJob
from timeball.cluster.state.schema.results import CancelStatus, ChangeStatus, JobsCreated
from timeball.cluster.state.schema.validation import (
    is_valid_key_rule,
    is_valid_options,
    is_valid_policy,
    is_valid_timetable,
)
from timeball.cluster.state.store import Store
from timeball.wheel import PRIORITIES

_CREATED: Final = CreateStatus.CREATED
_INVALID: Final = Created(CreateStatus.INVALID, 0, 0)
type _Fields = tuple[
    str,
    bytes,
    int,
    int,
    Timetable | None,
    int,
    str,
    RetryPolicy | None,
    int,
    str,
    bytes,
    Options | None,
    KeyRule | None,
    str,
]
"""The fields of `NewJob` by position. Compiled code reads a tuple faster than a struct."""

_REMEMBERED: Final = (CreateStatus.CREATED, CreateStatus.DUPLICATE, CreateStatus.MERGED)
"""A request without any of these results has changed nothing, so its retry may try again."""


@mypyc_attr(acyclic=True)
class _Settings:
    """A retry policy and options: checked, interned and measured once for the jobs of a batch.

    Interning lets all jobs with equal settings share one object. Invalid ones are not interned.
    """

    def __init__(self, store: Store, retry: RetryPolicy | None, options: Options | None) -> None:
        self._given_retry = retry
        self._given_options = options
        policy = shared_policy(store, retry)
        self.valid = policy is not None and (options is None or is_valid_options(options))
        self.policy = DEFAULT_POLICY if policy is None else policy
        self.options = NO_OPTIONS
        if options is not None:
            self.options = store.share_options(options) if self.valid else options
        self.requires = self.options.requires
        self.debounced = self.options.debounce is not None
        self.reaction_queue = "" if self.options.on_end is None else self.options.on_end.queue
        self.size = settings_bytes(self.policy, self.options)

    def come_from(self, retry: RetryPolicy | None, options: Options | None) -> bool:
        """Return whether they were made from these. Compiled `==` does not try identity first."""
        return (retry is self._given_retry or retry == self._given_retry) and (
            options is self._given_options or options == self._given_options
        )


def create_jobs(store: Store, operation: CreateJobs) -> JobsCreated:
    """Create each job, or return the earlier result for its key or for the whole request."""
    request_id = operation.request_id
    if not request_id:
        return JobsCreated(_create_all(store, operation))
    if len(request_id) > bounds.MAX_KEY_CHARS:
        return JobsCreated([_INVALID] * len(operation.jobs))
    window_ms = store.settings.request_memory_ms
    known = store.requests.find(request_id, store.log_time_ms, window_ms)
    checksum = operation.checksum  # 0 in the operations of early feature levels
    first = known
    if known is None and checksum and operation.first_part:
        # A large batch is written in parts with ids of their own. If it reuses the id of a shorter
        # batch, its later parts are unknown, and only the first part shows the reuse.
        first = store.requests.find(operation.first_part, store.log_time_ms, window_ms)
    if first is not None and checksum and (first.of_trigger or first.checksum not in (0, checksum)):
        return _refuse_reused_id(first)
    if known is not None:
        if known.of_trigger:  # the id belongs to a manual run of a schedule, which created no job
            # The API finds fewer results than jobs, and reports that the request id was reused.
            return JobsCreated([], repeated=True)
        first_answer = known.answer()
        store.counters.duplicates += len(first_answer)
        return JobsCreated(first_answer, repeated=True)
    answer = _create_all(store, operation)
    if any(created.status in _REMEMBERED for created in answer) or _is_part(store, operation):
        record = RememberedRequest(
            key=request_id,
            since_ms=store.log_time_ms,
            answer=answer,
            of_trigger=False,
            checksum=checksum,
            queue=_queue_of_request(store, operation),
        )
        store.requests.add(record)
    return JobsCreated(answer)


def _queue_of_request(store: Store, operation: CreateJobs) -> str:
    """A request id is charged to the queue of the first job."""
    counts = store.queues.get(operation.jobs[0].queue)
    # The queue's own string is shared, unlike the decoded one.
    return "" if counts is None else budget.charged_queue(store, counts.name)


def _refuse_reused_id(first: RememberedRequest) -> JobsCreated:
    """Refuse other jobs under a known id. With the first result, they would be lost unnoticed."""
    jobs = [created.job for created in first.answer() if created.job]
    first_job = jobs[0] if jobs else 0
    return JobsCreated([Created(CreateStatus.REQUEST_REUSED, 0, 0, holder=first_job)])


def _is_part(store: Store, operation: CreateJobs) -> bool:
    """Whether this is a part of a batch, which is remembered even if all its jobs are refused.

    The client takes the batch's results as final. A delayed copy of the request must not create
    the refused jobs afterwards.
    """
    is_part = bool(operation.first_part) and len(operation.jobs) > 0
    return is_part and store.level >= feature_levels.REMEMBERED_PARTS


def _create_all(store: Store, operation: CreateJobs) -> list[Created]:
    shared = operation.shared
    settings = None if shared is None else _Settings(store, shared[0], shared[1])
    answer = []
    for new in operation.jobs:
        # Without `shared`, neighbours usually have equal settings, so the previous ones are tried.
        if settings is None or (shared is None and not settings.come_from(new.retry, new.options)):
            settings = _Settings(store, new.retry, new.options)
        answer.append(create(store, new, "", settings))
    return answer


def create(
    store: Store,
    new: NewJob,
    name: str = "",
    settings: _Settings | None = None,
    record: Recurrence | None = None,
) -> Created:
    """Check and create one job, or return the job that holds its idempotency key.

    `name` is that of a schedule. `settings` replace the job's own. `record` is what an earlier job
    of that name has left. A job that takes it up has no first run: the planner goes on from there.
    """
    fields: _Fields = astuple(new)
    queue, _, first_ms, delay_ms, _, _, partition_key, _, _, key, _, _, key_rule, tenant = fields
    if key and tenant:
        new = with_own_key(store, new)
        fields = astuple(new)
    if key:
        known = holder_of_key(store, new)
        if known is not None:
            options = new.options if settings is None else settings.options
            return _result_of_repeat(store, new, options, known)
    if settings is None:
        settings = _Settings(store, new.retry, new.options)
    if not _is_valid(store, fields, settings):
        return _INVALID
    waiting = _merge_target(store, queue, settings)
    if waiting is not None:
        return _merge_or_refuse(store, waiting, new, settings)
    no_capacity = budget.capacity_refusal(store, queue, settings.requires)
    if no_capacity is not None:
        return Created(CreateStatus[no_capacity.status.name], 0, 0)
    # A key that is held until its job ends cannot be dropped early, so their number is bounded.
    if key_rule is not None and key_rule.until_ended and not budget.can_hold_keys(store, queue, 1):
        return Created(CreateStatus.KEYS_FULL, 0, 0, queue=queue)
    size = _size_of(fields, settings)
    # The budget also counts what the leader keeps for a new partition, concurrency or limit key.
    # This first assumes the most. Only near a limit does it matter what the job's key really adds.
    refusal = budget.refusal(store, queue, 1, size + EXECUTION_BYTES + MAX_KEY_BYTES)
    if refusal is not None:
        key_size = 0
        is_at_quota = refusal is ChangeStatus.OVER_QUOTA  # which leaves keys out
        if store.level >= feature_levels.KEY_COSTS and not is_at_quota:
            key_size = store.key_costs.growth(queue, partition_key or tenant, settings.options)
        refusal = budget.refusal(store, queue, 1, size + EXECUTION_BYTES + key_size)
    if refusal is None and not name:  # a deploy must be able to put its schedules
        refusal = budget.refusal_for_leftovers(store, queue)
    if refusal is None and settings.reaction_queue:
        # The reaction cannot be refused when the job ends, so its queue must have room now.
        queue = settings.reaction_queue
        refusal = budget.refusal(store, queue, 1, size + EXECUTION_BYTES)
    if refusal is not None:
        return Created(CreateStatus[refusal.name], 0, 0, queue=queue)
    if key and _lacks_room_for_key(store, new):
        return Created(CreateStatus.WINDOWS_FULL, 0, 0, queue=new.queue)
    nominal_ms = _nominal_ms(store, first_ms, delay_ms)
    job = _add_job(store, fields, settings, nominal_ms, name, size, record)
    return Created(_CREATED, job.id, nominal_ms)


def create_accepted(store: Store, new: NewJob) -> Execution:
    """Create a step's or follow-up's job, which was checked earlier and cannot be refused now."""
    fields: _Fields = astuple(new)
    queue, _, first_ms, delay_ms, _, _, _, retry, _, _, _, options, _, _ = fields
    settings = _Settings(store, retry, options)
    waiting = _merge_target(store, queue, settings)
    if waiting is not None:
        _merge(store, waiting, new, settings.policy)
        return waiting
    nominal_ms = _nominal_ms(store, first_ms, delay_ms)
    size = _size_of(fields, settings)
    job = _add_job(
        store, fields, settings=settings, nominal_ms=nominal_ms, name="", size=size, record=None
    )
    assert isinstance(job.executions, Execution)
    return job.executions


def _merge_target(store: Store, queue: str, settings: _Settings) -> Execution | None:
    if not (settings.debounced and store.debounced.count):
        return None
    return store.debounced.find_open(queue, settings.options)


def _merge_or_refuse(store: Store, waiting: Execution, new: NewJob, settings: _Settings) -> Created:
    """Return the result of a debounced submit for whose key a job is waiting."""
    new = replace(new, options=settings.options)  # a batch may have its options in `shared`
    refused = refusal_of_merge(store, waiting, new, settings.policy)
    if refused is not None:
        return Created(refused, 0, 0, queue=new.queue)
    if _lacks_room_for_key(store, new):
        return Created(CreateStatus.WINDOWS_FULL, 0, 0, queue=new.queue)
    _merge(store, waiting, new, settings.policy)
    return Created(CreateStatus.MERGED, waiting.job.id, waiting.nominal_ms)


def _merge(store: Store, waiting: Execution, new: NewJob, policy: RetryPolicy) -> None:
    """Merge a debounced submit. Its idempotency key then stands for the job that covers it."""
    merge(store, waiting, new, policy)
    if new.idempotency_key:
        rule = new.key_rule or DEFAULT_KEY_RULE
        queue = budget.charged_queue(store, new.queue)
        record = IdempotencyKey(
            name=name_of_key(new),
            since_ms=store.log_time_ms,
            fingerprint=short_fingerprint(new.fingerprint),
            job=store.number_job(),  # keys are ordered by job id, so it takes an unused one
            nominal_ms=waiting.nominal_ms,
            window_ms=_window_ms(store, rule),
            queue=queue,
            has_default_window=bool(queue) and not rule.window_ms,
        )
        job = waiting.job
        app = _app_of_key(store, job)
        store.keys.add(MergedKey(record, job.id, app, digest_of_tenant(job.tenant)))


def is_valid_one_shot(store: Store, new: NewJob) -> bool:
    """Return whether a job is valid and runs once."""
    settings = _Settings(store, new.retry, new.options)
    return new.timetable is None and _is_valid(store, astuple(new), settings)


def name_of_key(new: NewJob) -> KeyName:
    """Return the lookup name of a job's idempotency key."""
    rule = new.key_rule
    within_queue = rule is not None and rule.within_queue
    return key_name(new.idempotency_key, new.queue, within_queue=within_queue)


def has_window(new: NewJob) -> bool:
    """Return whether a job has an idempotency key that is held for a window."""
    return bool(new.idempotency_key) and (new.key_rule is None or not new.key_rule.until_ended)


def _lacks_room_for_key(store: Store, new: NewJob) -> bool:
    return has_window(new) and not budget.has_room_for_key(store, new.queue, name_of_key(new))


def holder_of_key(store: Store, new: NewJob) -> IdempotencyKey | None:
    """Return the record that holds a job's idempotency key; None if the key is free."""
    name = name_of_key(new)
    holder = store.keys.find(name, store.log_time_ms)
    if holder is not None or store.level < feature_levels.KEYS_OF_EITHER_SCOPE:
        return holder
    # An API key that is limited to queues always gets the scope of its queue, so a repeat may have
    # the other scope. A fingerprint covers the queue, so this reveals nothing of other queues.
    other = key_name(new.idempotency_key, new.queue, within_queue=isinstance(name, str))
    return store.keys.find_repeated(other, new.fingerprint, store.log_time_ms)


def status_of_repeat(new: NewJob, fingerprint: int) -> CreateStatus:
    """Return the outcome for a job whose key is held by a request with this fingerprint."""
    if fingerprint != short_fingerprint(new.fingerprint):
        return CreateStatus.KEY_REUSED
    if new.key_rule is not None and new.key_rule.reject:
        return CreateStatus.REJECTED
    return CreateStatus.DUPLICATE


def with_own_key(store: Store, new: NewJob) -> NewJob:
    """Give a job the key of its tenant, if another tenant has made the equal request first.

    A fingerprint lacks an inherited tenant, and the other's job would return the other's data.
    """
    if not (new.idempotency_key and new.tenant) or store.level < feature_levels.KEYS_OF_TENANTS:
        return new
    own = replace(new, idempotency_key=key_of_tenant(new.idempotency_key, new.tenant))
    if holder_of_key(store, own) is not None:  # it may outlast the key of the first tenant
        return own
    known = holder_of_key(store, new)
    if known is None or known.fingerprint != short_fingerprint(new.fingerprint):
        return new
    return own if _is_of_other_tenant(store, known, new.tenant) else new


def key_of_tenant(key: str, tenant: str) -> str:
    """Return the form of an idempotency key that is one tenant's own. It fits the same limit."""
    suffix = "#" + blake2b(f"{tenant}\n{key}".encode(), digest_size=12).hexdigest()
    return key[: bounds.MAX_KEY_CHARS - len(suffix)] + suffix


def _is_of_other_tenant(store: Store, key: IdempotencyKey, tenant: str) -> bool:
    holder = store.jobs.get(key.covering_job())
    digest = key.tenant_digest() if holder is None else digest_of_tenant(holder.tenant)
    return digest not in (0, digest_of_tenant(tenant))


def is_of_other_owner(
    store: Store, key: IdempotencyKey, new: NewJob, options: Options | None
) -> bool:
    """Return whether a key is another app's or another tenant's.

    The fingerprint lacks the app, for its renaming. It lacks an inherited tenant too, so that a
    job without a tenant may repeat the call.
    """
    if store.level < feature_levels.KEYS_OF_APPS:
        return False
    if new.tenant and _is_of_other_tenant(store, key, new.tenant):
        return True
    holder = store.jobs.get(key.covering_job())
    app = key.app() if holder is None else holder.options.app
    return options is not None and store.worker_profiles.are_apart(new.queue, app, options.app)


def _app_of_key(store: Store, job: Job) -> str:
    return job.options.app if store.level >= feature_levels.KEYS_OF_APPS else ""


def _nominal_ms(store: Store, first_ms: int, delay_ms: int) -> int:
    return first_ms or min(store.log_time_ms + delay_ms, bounds.MAX_TIME_MS)


def _result_of_repeat(
    store: Store, new: NewJob, options: Options | None, known: IdempotencyKey
) -> Created:
    """Return the result of a create whose idempotency key is already held."""
    status = status_of_repeat(new, known.fingerprint)
    if is_of_other_owner(store, known, new, options):
        status = CreateStatus.KEY_REUSED
    if status is CreateStatus.KEY_REUSED:
        return Created(status, 0, 0, holder=known.covering_job())
    if status is CreateStatus.REJECTED:
        store.counters.rejected += 1
    else:
        store.counters.duplicates += 1
    return Created(status, known.covering_job(), _first_nominal(store, known))


def _window_ms(store: Store, rule: KeyRule) -> int:
    # It is at least 1 ms, because a window of 0 would mean `UNTIL_ENDED`.
    return rule.window_ms or store.settings.idempotency_window_ms or 1


def _record_key(store: Store, job: Job, fingerprint: bytes, rule: KeyRule, nominal_ms: int) -> None:
    """Make a new job the holder of its idempotency key."""
    window_ms = _window_ms(store, rule)
    queue = "" if rule.until_ended else budget.charged_queue(store, job.queue)
    record = IdempotencyKey(
        name=key_name(job.idempotency_key, job.queue, within_queue=rule.within_queue),
        since_ms=job.created_ms,
        fingerprint=short_fingerprint(fingerprint),
        job=job.id,
        nominal_ms=nominal_ms,
        window_ms=UNTIL_ENDED if rule.until_ended else window_ms,
        queue=queue,
        has_default_window=bool(queue) and not rule.window_ms,
    )
    if rule.until_ended:
        store.keys.keep(record)  # beyond the job's end, so that a replay can acquire it again
        store.keys.acquire(record)
    else:
        app = _app_of_key(store, job)
        digest = digest_of_tenant(job.tenant)
        store.keys.add(OwnedKey(record, app, digest) if app or digest else record)
    if job.state is not JobState.ACTIVE:  # it expires before it is due, and so has ended already
        store.keys.release(job.id)


def _first_nominal(store: Store, known: IdempotencyKey) -> int:
    """Return the first nominal time of a key's job.

    For a one-shot job it is the current one, which names its execution: an edit may have moved it.
    """
    job = store.jobs.get(known.covering_job())
    if job is None or job.recurrence is not None:
        return known.nominal_ms
    return job.planned_ms


def _size_of(fields: _Fields, settings: _Settings) -> int:
    _, payload, _, _, timetable, _, partition_key, _, _, key, _, _, _, tenant = fields
    return own_bytes(payload, partition_key, key, timetable) + string_bytes(tenant) + settings.size


def _add_job(
    store: Store,
    fields: _Fields,
    settings: _Settings,
    nominal_ms: int,
    name: str,
    size: int,
    record: Recurrence | None,
) -> Job:
    """Store a job that has passed all checks, with its first execution and its idempotency key."""
    (
        queue,
        payload,
        first_ms,
        delay_ms,
        timetable,
        priority,
        partition_key,
        _,
        timeout_ms,
        key,
        fingerprint,
        _,
        key_rule,
        tenant,
    ) = fields
    options = settings.options
    due_ms = nominal_ms
    # By position, because keywords cost time in an object that is built for every job.
    job = Job(
        store.number_job(),
        queue,
        payload,
        store.log_time_ms,
        settings.policy,
        priority,
        partition_key,
        timeout_ms,
        key,
        # A one-shot job needs no collection: its execution replaces this shared placeholder.
        NO_EXECUTIONS if timetable is None else Runs(),
        None,  # recurrence
        options,
        tenant,
    )
    job.size = size
    if timetable is not None:
        recurrence = _new_recurrence(
            store, job, timetable=timetable, first_ms=nominal_ms, record=record
        )
        recurrence.name = name
        job.recurrence = recurrence
        due_ms = job.next_advance_ms  # the nominal time plus the jitter
        store.touched.append(job)  # so that the leader plans the next occurrence
        store.events.of_job(job, EventKind.JOB_CREATED)
    elif settings.debounced and options.debounce is not None:
        due_ms = debounced_due_ms(options.debounce, nominal_ms, nominal_ms)
    store.add_job(job)
    if record is None:
        # Job ids rise in log order, so jobs with equal due times go in the order of their creation.
        add_execution(store, job, nominal_ms, due_ms, job.id)
    # A repair of log time must know whether the due time was computed from a wrong log time.
    if (first_ms or delay_ms) and timetable is None and store.level >= feature_levels.TIME_REPAIR:
        job.delay_ms = AT_INSTANT if first_ms else delay_ms
    if key:
        rule = key_rule or DEFAULT_KEY_RULE
        _record_key(store, job, fingerprint=fingerprint, rule=rule, nominal_ms=nominal_ms)
    return job


def _new_recurrence(
    store: Store, job: Job, timetable: Timetable, first_ms: int, record: Recurrence | None
) -> Recurrence:
    now_ms = store.log_time_ms
    made = 1 if record is None else 0  # the number of occurrences that this entry creates
    recurrence = Recurrence(store.share_timetable(timetable), first_ms, made, job.id)
    if record is not None:
        copy_record(record, recurrence)
        go_on_from(recurrence, now_ms, keeps_last_end=record.after_end and recurrence.after_end)
        return recurrence
    # Nominal times before the job's creation have passed, even if jitter would delay them.
    recurrence.passed_ms = min(now_ms, first_ms - 1)
    if timetable.immediately and store.level >= feature_levels.SCHEDULE_RECORDS:
        recurrence.immediate_ms = first_ms if first_ms <= now_ms else NO_IMMEDIATE_RUN
    return recurrence


def shared_policy(store: Store, retry: RetryPolicy | None) -> RetryPolicy | None:
    """Return the interned instance of a retry policy; None if the policy is invalid."""
    if retry is None or retry == DEFAULT_POLICY:
        return DEFAULT_POLICY
    # Only valid policies are interned, so a hit needs no check. The table may differ between nodes,
    # and must not affect the result.
    known = store.policies.get(retry)
    if known is None and is_valid_policy(retry):
        known = store.share_policy(retry)
    return known


def _is_valid(store: Store, fields: _Fields, settings: _Settings) -> bool:
    (
        queue,
        payload,
        first_ms,
        delay_ms,
        timetable,
        priority,
        partition_key,
        _,
        timeout_ms,
        key,
        fingerprint,
        _,
        key_rule,
        tenant,
    ) = fields
    if key_rule is not None and not (
        key and is_valid_key_rule(key_rule, store.settings.idempotency_max_window_ms)
    ):
        return False
    if settings.debounced:
        # A debounce sets the due time itself. And a merged submit has no job of its own, whose end
        # would release its key.
        until_ended = key_rule is not None and key_rule.until_ended
        if first_ms or delay_ms or timetable is not None or until_ended:
            return False
    return (
        settings.valid
        and 0 < len(queue) <= bounds.MAX_QUEUE_CHARS
        and len(payload) <= bounds.MAX_PAYLOAD_BYTES
        and 0 <= first_ms <= bounds.MAX_TIME_MS
        and 0 <= delay_ms <= bounds.MAX_DURATION_MS
        and 0 <= timeout_ms <= bounds.MAX_DURATION_MS
        and 0 <= priority < PRIORITIES
        # Most jobs have none of these.
        and (not partition_key or len(partition_key) <= bounds.MAX_KEY_CHARS)
        and (not tenant or len(tenant) <= bounds.MAX_KEY_CHARS)
        and (not key or len(key) <= bounds.MAX_KEY_CHARS)
        and (not fingerprint or len(fingerprint) <= bounds.MAX_FINGERPRINT_BYTES)
        and (timetable is None or is_valid_timetable(timetable))
    )


def cancel_job(store: Store, job_id: int, force: bool = False, why: str = "") -> CancelStatus:
    """Cancel a job's executions. `force` skips their clean-ups, also of a cancelled job."""
    # A job outside the queues of the caller's API key is not found either.
    job = store.job_to_change(job_id)
    if job is None:
        return CancelStatus.UNKNOWN
    if job.state is JobState.COMPLETED:
        return CancelStatus.FINISHED
    if job.state is JobState.ACTIVE:
        store.end_timetable(job)
        waiters.review_times(store, job)
        job.state = JobState.CANCELLED
        store.events.of_job(job, EventKind.JOB_CANCELLED, why)
    elif not force:  # it is cancelled already, and a repeat must not cut its clean-ups short
        return _cancel_status(store, job)
    for execution in store.executions_of(job):
        # A snapshot that is being written must copy the execution before it changes.
        store.will_change(execution)
        if execution.state not in TERMINAL:
            cancellation.cancel(store, execution, why, force=force)
            unused_keys.free_key_of_job(store, execution)
        elif force and execution.state is ExecutionState.CANCELLED and execution.table is not None:
            # It has ended, but its children may still be cleaning up.
            endings.skip_cleanups_of_children(store, execution.table)
    # A key that is held until the job ends stays held while an execution is still stopping.
    free_key_if_idle(store, job)
    return _cancel_status(store, job)


def _cancel_status(store: Store, job: Job) -> CancelStatus:
    executions = store.executions_of(job)
    if any(execution.state not in TERMINAL for execution in executions):
        return CancelStatus.REQUESTED  # a worker has yet to stop it, or to clean up
    if job.recurrence is None and executions[0].state is not ExecutionState.CANCELLED:
        return CancelStatus.FINISHED  # for example, it succeeded before its worker could stop it
    return CancelStatus.CANCELLED
