"""Notification rules as the log and snapshots store them (decision 0042).

All structs are positional and frozen. Add a field only at the end, with a default. They hold no
error message and no argument of a job: the leader reads those when it writes a notification.
"""

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import astuple, replace

from timeball.cluster.state.schema.definitions import NewJob

JOB_DIED: Final = "job_died"
WORKFLOW_FAILED: Final = "workflow_failed"
SCHEDULE_OVERDUE: Final = "schedule_overdue"
QUEUE_STUCK: Final = "queue_stuck"
CLUSTER_NEAR_LIMIT: Final = "cluster_near_limit"
COUNTED: Final = (JOB_DIED, WORKFLOW_FAILED)
"""Events that the state machine counts."""
OBSERVED: Final = (SCHEDULE_OVERDUE, QUEUE_STUCK, CLUSTER_NEAR_LIMIT)
"""Conditions that the leader observes."""

# Without the tag and the header, a broken receiver's own deaths would notify it without end.
NOTIFICATION_TAG: Final = "timeball:notification"
"""Marks the job of every notification. No rule counts such a job."""
NOTIFICATION_HEADER: Final = "from-notification"
"""A header of a notification's call. The jobs that its task creates inherit it."""
MAX_RULES = 256
MAX_EXAMPLES: Final = 10
# A flood of one error must leave room for the examples of others.
MAX_SIMILAR_EXAMPLES: Final = 3
MAX_SUBJECTS: Final = 100
MAX_ARGS_BYTES: Final = 4_096
RULE_BYTES: Final = 32_768
"""What a rule is charged for in the memory budget, so that counting an event needs no room."""


def matches(patterns: tuple[str, ...], names: Iterable[str]) -> bool:
    """Whether a name equals a pattern, or has a prefix that ends in `*`. No patterns match all."""
    if not patterns:
        return True
    return any(
        name == pattern or (pattern[-1:] == "*" and name.startswith(pattern[:-1]))
        for name in names
        for pattern in patterns
    )


_LEVEL_6_OPTIONS: Final = 8


class Condition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a rule watches. Each filter is a tuple of patterns for `matches`."""

    kind: str
    queues: tuple[str, ...] = ()
    tasks: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    schedules: tuple[str, ...] = ()
    workflows: tuple[str, ...] = ()
    for_ms: int = 0

    def overlaps(self, other: Condition) -> bool:
        """Whether each filter admits a name that the same filter of `other` admits too."""
        pairs = (
            (self.queues, other.queues),
            (self.tasks, other.tasks),
            (self.tags, other.tags),
            (self.schedules, other.schedules),
            (self.workflows, other.workflows),
        )
        return all(matches(own, others) or matches(others, own) for own, others in pairs)


class RuleDefinition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A rule as it was put. The payload of `job` holds only the rule's own arguments.

    `scope` is the queue patterns of the API key that put it. The rule sees what that key sees.
    """

    name: str
    condition: Condition
    job: NewJob
    group_ms: int
    send_cleared: bool = True
    include_output: bool = False
    ui_url: str = ""
    owner: str = ""
    scope: tuple[str, ...] = ()
    by: str = ""  # feature level 24
    """In place of the condition's `for_ms`: the time of day, as HH:MM, for a schedule's success."""

    def stored(self) -> tuple[object, ...]:
        """Return its fields, without `by` while that is unused."""
        return astuple(self) if self.by else astuple(self)[:-1]

    def sees(self, queues: Iterable[str]) -> bool:
        """Whether the rule may report something that uses all these queues."""
        return not self.scope or all(matches(self.scope, (queue,)) for queue in queues)

    def is_within(self, scope: tuple[str, ...]) -> bool:
        """Whether a key with these queue patterns may see the rule and change it."""
        if not scope:
            return True
        # A rule that has no queues, or that watches the cluster's limits, reports on other queues
        # than this key's. The key also needs the queue in which the rule creates jobs.
        watched = self.scope or self.condition.queues
        is_confined = bool(watched) and self.condition.kind != CLUSTER_NEAR_LIMIT
        return is_confined and all(matches(scope, (one,)) for one in (self.job.queue, *watched))


class Example(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The latest of `count` similar events: a dead execution, or a failed workflow.

    `id` is the job's or the workflow's. `name` is the schedule's, the task's or the workflow's.
    """

    id: int
    nominal_ms: int
    queue: str
    name: str
    error_type: str = ""
    count: int = 1


class Incident(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a rule has reported since its condition was last clear.

    `total` is the number of events, or of current subjects. `subjects` names the first of those.
    """

    since_ms: int
    total: int
    messages: int
    subjects: tuple[str, ...] = ()


class Sent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The job of a notification about `count` events. It is due at `nominal_ms`.

    `outcome` is the `ExecutionState` in which it last ended, and 0 before that. It outlasts the
    job's record.
    """

    job: int
    nominal_ms: int
    created_ms: int
    count: int = 0
    outcome: int = 0
    error_type: str = ""


class NotificationRule(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A rule and its state.

    `revision` is the index of the entry that last put it or reported for it. `count` events have
    not been reported; the first of them was at `first_ms`. `event_ms` is the time of the latest
    event, reported or not.
    """

    definition: RuleDefinition
    # A `Notify` names the revision that the leader has read, so a repeated or outdated one is void.
    revision: int
    count: int = 0
    examples: tuple[Example, ...] = ()
    first_ms: int = 0
    event_ms: int = 0
    incident: Incident | None = None
    last: Sent | None = None
    test: Sent | None = None

    def stored(self) -> NotificationRule:
        """Return the rule for a snapshot. Job options after level 6 are left out while unused."""
        job = self.definition.job
        # The release of level 6 writes eight options, defaults included. All releases must write
        # the same bytes for the same state, so this cannot be `Options.stored` alone.
        if job.options is not None:
            options = astuple(job.options)[: max(len(job.options.stored()), _LEVEL_6_OPTIONS)]
            job = replace(job, options=options)
        fields = astuple(job)[:-1]  # a rule's job has no tenant
        return replace(self, definition=replace(self.definition, job=fields).stored())
