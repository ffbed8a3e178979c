"""Applies a job, a queue or a task that is declared in code, and records the declaration with it.

The leader decides which declaration wins, because that depends on which workers are alive. These
rules only make sure that the decision was based on the current state.
"""

from msgspec.structs import replace

from timeball.cluster.state.apply.deletions import cancel_jobs
from timeball.cluster.state.apply.job_updates import put_job
from timeball.cluster.state.apply.queues import replace_settings
from timeball.cluster.state.apply.schedule_moves import move_schedule
from timeball.cluster.state.apply.schedule_stops import set_stopped
from timeball.cluster.state.apply.timetables import end_stop, pause_job
from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.indexes.registries import task_size
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.bounds import MAX_QUEUE_CHARS
from timeball.cluster.state.schema.declarations import (
    MAX_DECLARATIONS,
    MAX_SUPERSEDED,
    MAX_SUPERSEDED_LIMITS,
    REMOVED,
    Declaration,
    QueueDeclaration,
    TaskDeclaration,
    app_of_module,
)
from timeball.cluster.state.schema.operations import (
    CancelJobs,
    DeclareJob,
    DeclareQueue,
    DeclareTask,
    PauseJob,
    PutJob,
    SetStopped,
)
from timeball.cluster.state.schema.results import Changed, ChangeStatus
from timeball.cluster.state.schema.settings import ACTIVE, DEFAULT_QUEUE_SETTINGS, LIMITS
from timeball.cluster.state.schema.validation import is_valid_queue
from timeball.cluster.state.store import Store

_APPLIED = (ChangeStatus.CREATED, ChangeStatus.CHANGED, ChangeStatus.UNCHANGED)
_TASKS_PART = 8
"""Declared tasks may take the memory budget divided by this."""


def declare_job(store: Store, operation: DeclareJob) -> Changed:
    """Change the job and its declaration together, or neither."""
    new = operation.declaration
    definition = operation.job
    if not new.is_valid() or (definition is None) != (new.fingerprint == REMOVED):
        return Changed(ChangeStatus.INVALID)
    before = store.declarations.get(new.name)
    job = store.names.get(new.name)
    current = None if before is None else before.fingerprint
    job_id = 0 if job is None else job.id
    if (current, job_id) != (operation.expected, operation.expected_job):
        same = current == new.fingerprint and job is not None  # another worker was first
        return Changed(ChangeStatus.UNCHANGED if same else ChangeStatus.OTHER_VERSION, job_id)
    evicted = ""
    if before is None and len(store.declarations) >= MAX_DECLARATIONS:
        # Only a declaration without a job may go. It is removed below, once the change has
        # succeeded.
        evicted = next((old.name for old in store.declarations if old.name not in store.names), "")
        if not evicted:
            return Changed(ChangeStatus.FULL)
    if definition is None:
        new = _with_kept_pause(store, new)
        cancel_jobs(store, CancelJobs([job_id], whole_name=True))
        changed = Changed(ChangeStatus.CHANGED, job_id)
    elif operation.moved_job:
        changed = move_schedule(store, operation.moved_job, new.name, definition)
    else:
        changed = put_job(store, PutJob(new.name, definition))
        # A schedule that one deploy removes and a rollback brings back keeps its operator's pause.
        if changed.status is ChangeStatus.CREATED and before and before.pause is not None:
            pause_job(store, PauseJob(changed.job, before.pause, before.resume_ms))
    if changed.status in _APPLIED:
        store.declarations.discard(evicted)
        store.declarations.put(_with_superseded(new, before))
        if new.name in store.names:
            end_stop(store, store.names[new.name])
    return changed


def _with_superseded(new: Declaration, before: Declaration | None) -> Declaration:
    """Return a declaration with the fingerprints that it replaces, the latest first."""
    earlier = () if before is None else (before.fingerprint, *before.superseded)
    # By these the leader recognises a worker with older code, which must not undo a deploy.
    superseded = tuple(each for each in earlier if each not in (REMOVED, new.fingerprint))
    return replace(new, superseded=superseded[:MAX_SUPERSEDED])


def _with_kept_pause(store: Store, removal: Declaration) -> Declaration:
    """Another version may declare the job again. Versions are recorded from feature level 16."""
    job = store.names.get(removal.name)
    if job is None or app_of_module(removal.module) not in store.declarations.versions.order:
        return removal
    if job.recurrence is None or not job.recurrence.paused_ms:
        return removal
    return replace(removal, pause=job.recurrence.pause_reason, resume_ms=job.recurrence.resume_ms)


def declare_queue(store: Store, operation: DeclareQueue) -> ChangeStatus:
    """Change a queue's limits and its declaration together, or neither. Its state never changes."""
    name = operation.queue
    limits = operation.limits
    declared = store.declarations.queues
    before = declared.get(name) or QueueDeclaration(name)
    if before.limits != operation.expected:
        return ChangeStatus.UNCHANGED if before.limits == limits else ChangeStatus.OTHER_VERSION
    superseded = tuple(each for each in (before.limits, *before.superseded) if each != limits)
    new = QueueDeclaration(name, operation.app, limits, superseded[:MAX_SUPERSEDED_LIMITS])
    if not is_valid_queue_declaration(new):
        return ChangeStatus.INVALID
    evicted = ""
    if name not in declared and len(declared) >= MAX_DECLARATIONS:
        evicted = next((old.queue for old in declared.values() if not old.has_limits), "")
        if not evicted:
            return ChangeStatus.FULL
    configured = store.configured.get(name)
    settings = DEFAULT_QUEUE_SETTINGS if configured is None else configured.settings
    is_lasting = store.level >= feature_levels.LASTING_OVERRIDES
    if is_lasting:
        new = replace(new, overrides=before.overrides_in(settings))
    for field in LIMITS:
        old, wanted, actual = (getattr(each, field) for each in (before.limits, limits, settings))
        lifts = not is_lasting and wanted and (operation.force or wanted != old)
        # A value that differs from the declared one is an operator's, and a deploy must not undo
        # it.
        if lifts or (actual == old and field not in new.overrides):
            settings = replace(settings, **{field: wanted})
    if replace_settings(store, name, settings).status is ChangeStatus.FULL:
        return ChangeStatus.FULL
    declared.pop(evicted, None)
    declared[name] = new
    return ChangeStatus.CHANGED


def declare_task(store: Store, operation: DeclareTask) -> ChangeStatus:
    """Replace or remove a task's declaration, which may move to another queue."""
    new = operation.declaration
    tasks = store.declarations.tasks
    if not new.is_valid():
        return ChangeStatus.INVALID
    named = tasks.named(new.name)
    before = named.get(operation.former_queue)
    present = named.get(new.queue)
    # A lineage is not in the fingerprint, so it may be all that changes.
    sets_lineage = new.lineage is not None and operation.expected == new.fingerprint
    if (
        REMOVED if present is None else present.fingerprint
    ) == new.fingerprint and not sets_lineage:
        return ChangeStatus.UNCHANGED  # another worker was first
    current = REMOVED if before is None else before.fingerprint
    # The target queue may have got a task of this name since the leader looked.
    if current != operation.expected or present not in (None, before):
        return ChangeStatus.OTHER_VERSION
    earlier = () if before is None else (before.fingerprint, *before.superseded)
    superseded = tuple(each for each in earlier if each != new.fingerprint)
    new = replace(new, superseded=superseded[:MAX_SUPERSEDED])
    growth = task_size(new) - (0 if before is None else task_size(before))
    if before is None and tasks.count >= MAX_DECLARATIONS:
        return ChangeStatus.FULL
    has_room = (
        store.memory.fits(growth) and tasks.size + growth <= store.memory.limit // _TASKS_PART
    )
    if new.fingerprint != REMOVED and growth > 0 and not has_room:
        return ChangeStatus.NO_MEMORY
    if before is not None:
        tasks.remove(before)
    if new.fingerprint != REMOVED:
        tasks.add(new)
    return ChangeStatus.CHANGED


def is_valid_queue_declaration(declaration: QueueDeclaration) -> bool:
    """Check the names and the limits."""
    return (
        len(declaration.app) <= MAX_QUEUE_CHARS
        and len(declaration.superseded) <= MAX_SUPERSEDED_LIMITS
        and declaration.limits.state == ACTIVE
        and set(declaration.overrides) <= set(LIMITS)
        and is_valid_queue(declaration.queue, declaration.limits)
    )


def _load_job(store: Store, record: Declaration) -> str | None:
    if not record.is_valid() or store.declarations.get(record.name):
        return f"the declaration {record.name!r} is invalid or appears twice"
    store.declarations.put(record)
    return None


def _load_queue(store: Store, record: QueueDeclaration) -> str | None:
    if not is_valid_queue_declaration(record):
        return f"the declaration of queue {record.queue!r} is invalid"
    store.declarations.queues[record.queue] = record
    return None


def _load_task(store: Store, record: TaskDeclaration) -> str | None:
    if not record.is_valid() or record.queue in store.declarations.tasks.named(record.name):
        return f"the declaration of task {record.name!r} is invalid or appears twice"
    store.declarations.tasks.add(record)
    return None


FEATURE: Feature = Feature(
    rules={
        DeclareJob: declare_job,
        SetStopped: set_stopped,
        DeclareQueue: declare_queue,
        DeclareTask: declare_task,
    },
    sections=(
        Section(
            15,
            feature_levels.DECLARATIONS,
            Declaration,
            lambda store: map(Declaration.stored, store.declarations),
            _load_job,
        ),
        Section(
            20,
            feature_levels.DECLARED_QUEUES,
            QueueDeclaration,
            lambda store: [one.stored() for one in store.declarations.queues.values()],
            _load_queue,
        ),
        Section(
            35,
            feature_levels.DECLARED_TASKS,
            TaskDeclaration,
            lambda store: map(TaskDeclaration.stored, store.declarations.tasks),
            _load_task,
        ),
    ),
)
