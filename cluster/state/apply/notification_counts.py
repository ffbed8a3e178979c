"""Counts dead jobs and failed workflows for the rules that watch them.

The count is part of the entry that causes the event, so no failover loses or repeats one. Callers
come here only if there is a rule.

The death of a child is not counted at once, because its parent may catch the error and go on. The
parent has *handled* it when it stores a further checkpoint, or succeeds.
"""

import msgspec
from msgspec.structs import replace

from timeball.cluster.state.model.records import Execution, ExecutionState, Job
from timeball.cluster.state.model.run_facts import has_failed, options_of
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.model.workflows import Workflow
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.durable import DEADLINE_ERROR
from timeball.cluster.state.schema.notifications import (
    JOB_DIED,
    MAX_EXAMPLES,
    MAX_SIMILAR_EXAMPLES,
    NOTIFICATION_HEADER,
    NOTIFICATION_TAG,
    WORKFLOW_FAILED,
    Example,
    NotificationRule,
    RuleDefinition,
    matches,
)
from timeball.cluster.state.store import Store


class _Call(msgspec.Struct):
    headers: dict[str, str]


def _stems_from_notification(payload: bytes) -> bool:
    """Whether a notification's task has created the job. Counting its death would be a loop."""
    if NOTIFICATION_HEADER.encode() not in payload:
        return False  # a search of the bytes saves decoding almost every payload
    try:
        return NOTIFICATION_HEADER in msgspec.msgpack.decode(payload, type=_Call).headers
    except ValueError, RecursionError:  # a payload can be anything, and a rule must not raise
        return False


def schedule_name(job: Job) -> str:
    """Return the name of a recurring job; "" for any other."""
    return "" if job.recurrence is None else job.recurrence.name


def watches(definition: RuleDefinition, job: Job, options: Options) -> bool:
    """Whether a job passes all filters of a rule. `options` are its own, or those of its run."""
    condition = definition.condition
    return (
        matches(condition.queues, (job.queue,))
        and matches(condition.tags, options.tags)
        and matches(condition.tasks, filter(None, (options.task,)))
        and matches(condition.schedules, filter(None, (schedule_name(job),)))
        # A rule must not report a job that the API key which made it may not see.
        and definition.sees((job.queue, *(options.workflow.queues if options.workflow else ())))
    )


def error_type_of(execution: Execution) -> str:
    """Return the error type of an execution's latest failed attempt, or else how that ended."""
    if execution.missed_deadline:
        return DEADLINE_ERROR
    attempt = next((each for each in reversed(execution.attempts) if each.finished_ms), None)
    if attempt is None:
        return ""
    if attempt.error is not None and attempt.error.error_type:
        return attempt.error.error_type
    return attempt.outcome.name.lower()


def execution_ended(store: Store, execution: Execution) -> None:
    """Record the outcome of a notification, or count the death of any other execution.

    A missed deadline counts as a death. That of a child counts only when its parent ends without
    having handled it.
    """
    # The death of a notification is not counted, because that would cause the next one.
    if NOTIFICATION_TAG in execution.job.options.tags:
        _record_outcome(store, execution)
    elif _may_be_handled(execution):
        return
    elif has_failed(execution):
        _count_death(store, execution)
    if execution.state is not ExecutionState.SUCCEEDED:
        _count_unhandled_children(store, execution)


def leaves_memory(store: Store, dead: Execution) -> None:
    """Count a dead child that retention removes before an ancestor has handled it or ended."""
    # The ancestor's end could no longer find this child, so its death would never be counted.
    if _awaits_ancestor(store, dead):
        _count_death(store, dead)


def _awaits_ancestor(store: Store, dead: Execution) -> bool:
    """Whether a death is still uncounted, because an unfinished ancestor may yet handle it."""
    while _may_be_handled(dead):
        link = None if dead.table is None else dead.table.parent
        parent = None if link is None else store.execution(link.job, link.nominal_ms)
        if link is None or parent is None or parent.table is None:
            return False
        if link.checkpoint not in parent.table.recent_failures:
            return False
        call = parent.table.checkpoints[link.checkpoint]
        # A replay may have made the same call again, with another child.
        is_replaced = call.child != (dead.job.id, dead.nominal_ms)
        if is_replaced and store.level >= feature_levels.REPLACED_CHILDREN:
            return False
        if parent.state is not ExecutionState.DEAD:
            return parent.state not in TERMINAL
        dead = parent
    return False


def _count_unhandled_children(store: Store, ended: Execution) -> None:
    unhandled = _unhandled_children(store, ended)
    for child in unhandled:  # the list grows meanwhile, so deep chains need no recursion
        _count_death(store, child)
        unhandled += _unhandled_children(store, child)


def _may_be_handled(dead: Execution) -> bool:
    return dead.table is not None and dead.table.failure_reported


def _unhandled_children(store: Store, parent: Execution) -> list[Execution]:
    """Return the children that were not counted when they died, and that it did not handle."""
    table = parent.table
    calls = [] if table is None else [table.checkpoints[name] for name in table.recent_failures]
    children = [store.execution(*call.child) for call in calls if call.child is not None]
    return [
        child
        for child in children
        if child is not None and has_failed(child) and _may_be_handled(child)
    ]


def _count_death(store: Store, execution: Execution) -> None:
    job = execution.job
    # A schedule may have been edited since this run began with its task and tags.
    options = options_of(execution)
    if not _stems_from_notification(job.payload):
        name = schedule_name(job) or options.task
        example = Example(job.id, execution.nominal_ms, job.queue, name, error_type_of(execution))
        for rule in store.notification_rules.values():
            definition = rule.definition
            if definition.condition.kind == JOB_DIED and watches(definition, job, options):
                _count(store, rule, example)


def workflow_failed(store: Store, workflow: Workflow) -> None:
    """Count a workflow that has just failed."""
    if any(_stems_from_notification(one.job.payload) for one in workflow.subgraphs[0].graph.steps):
        return
    example = Example(workflow.id, 0, min(workflow.queues, default=""), workflow.name)
    for rule in store.notification_rules.values():
        definition = rule.definition
        if definition.condition.kind == WORKFLOW_FAILED and _watches_workflow(definition, workflow):
            _count(store, rule, example)


def _watches_workflow(definition: RuleDefinition, workflow: Workflow) -> bool:
    condition = definition.condition
    names = (workflow.name,) if workflow.name else ()
    return (
        matches(condition.queues, workflow.queues)
        and matches(condition.workflows, names)
        and matches(condition.schedules, names if workflow.schedule_queue else ())
        and definition.sees(workflow.queues)
    )


def without_unwatched(store: Store, rule: NotificationRule) -> NotificationRule:
    """Drop the unreported events that a rule's new filters exclude. In doubt, one is kept."""
    kept = tuple(one for one in rule.examples if _may_watch(store, rule.definition, one))
    dropped = sum(one.count for one in rule.examples) - sum(one.count for one in kept)
    return replace(rule, count=max(0, rule.count - dropped), examples=kept)


def _may_watch(store: Store, definition: RuleDefinition, example: Example) -> bool:
    if definition.condition.kind == WORKFLOW_FAILED:
        workflow = store.workflows.get(example.id)
        return workflow is None or _watches_workflow(definition, workflow)
    dead = store.execution(example.id, example.nominal_ms)
    return dead is None or watches(definition, dead.job, options_of(dead))


def _count(store: Store, rule: NotificationRule, event: Example) -> None:
    """A flood of one kind takes only some examples, so that it cannot hide another failure."""
    examples = list(rule.examples)
    kind = (event.queue, event.name, event.error_type)
    similar = [n for n, one in enumerate(examples) if (one.queue, one.name, one.error_type) == kind]
    room = MAX_EXAMPLES - len(examples)
    if similar and (len(similar) >= MAX_SIMILAR_EXAMPLES or room <= MAX_EXAMPLES // 2):
        examples[similar[-1]] = replace(event, count=examples[similar[-1]].count + 1)
    elif room:
        examples.append(event)
    store.notification_rules[rule.definition.name] = replace(
        rule,
        count=rule.count + 1,
        examples=tuple(examples),
        first_ms=rule.first_ms if rule.count else store.log_time_ms,
        event_ms=store.log_time_ms,
    )


def _record_outcome(store: Store, execution: Execution) -> None:
    error_type = error_type_of(execution) if execution.state is ExecutionState.DEAD else ""
    for name, rule in store.notification_rules.items():
        for field, sent in (("last", rule.last), ("test", rule.test)):
            if sent is not None and sent.job == execution.job.id:
                ended = replace(sent, outcome=int(execution.state), error_type=error_type)
                store.notification_rules[name] = replace(rule, **{field: ended})
