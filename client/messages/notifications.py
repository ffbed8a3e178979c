"""Notification rules, and the notifications that their jobs receive."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import UNSET, Meta, UnsetType, field

from timeball.client.messages.base import (
    MAX_DELAY_MS,
    Answer,
    Duration,
    ExecutionStateName,
    QueueName,
    Request,
)
from timeball.client.messages.options import MAX_TASK_NAME, Tags
from timeball.client.messages.schedules import Retry

ConditionKind = Literal[
    "job_died", "workflow_failed", "schedule_overdue", "queue_stuck", "cluster_near_limit"
]
NameFilter = Annotated[
    tuple[Annotated[str, Meta(min_length=1, max_length=MAX_TASK_NAME)], ...], Meta(max_length=32)
]
NOTIFICATION_QUEUE = "notifications"
MAIL_TASK = "timeball.notify.mail"
SLACK_TASK = "timeball.notify.slack"
COMMAND_TASK = "timeball.command"
OWN_TASKS = frozenset({MAIL_TASK, SLACK_TASK, COMMAND_TASK})
"""The tasks that come with Timeball. Only an admin may create or change their jobs."""
# It allows no space, comma or line break, because the addresses are joined into a mail header.
MAIL_ADDRESS = r"\A[A-Za-z0-9_!#%&'*+/=^{|}~.-]{1,64}(@[A-Za-z0-9_.-]{1,255})?\Z"
"""An address, or the name of a user of the mail server's machine."""
NotificationStatus = Literal["firing", "cleared", "test"]


class NotificationCondition(Request, frozen=True, omit_defaults=True):
    """What a notification rule watches.

    Each filter lists names, or prefixes followed by `*`. One entry of every given filter must
    match. `for_ms` is how long a schedule may go without a success (default: an hour), or a due
    job may wait in a stuck queue (default: five minutes).
    """

    kind: ConditionKind
    queues: NameFilter = ()
    tasks: NameFilter = ()
    tags: NameFilter = ()
    schedules: NameFilter = ()
    workflows: NameFilter = ()
    for_ms: Annotated[int, Meta(ge=1_000, le=MAX_DELAY_MS)] | None = None

    if TYPE_CHECKING:

        def __init__(
            self,
            kind: ConditionKind,
            queues: Sequence[str] = ...,
            tasks: Sequence[str] = ...,
            tags: Sequence[str] = ...,
            schedules: Sequence[str] = ...,
            workflows: Sequence[str] = ...,
            for_ms: Duration | None = ...,
        ) -> None: ...


# A worker delivers notifications, so that nodes hold no credentials and make no outgoing calls.
class NotificationJob(Request, frozen=True):
    """The job that delivers a rule's notifications.

    It calls `task` with `args` and the argument `notification`. Without a task, those arguments
    are the payload, for a runner. Whoever can read the rule can read `args`, so keep secrets in the
    worker's environment. By default a failed delivery is retried for about two hours.
    """

    task: Annotated[str, Meta(max_length=MAX_TASK_NAME)] = ""
    args: dict[str, Any] = field(default_factory=dict)
    queue: QueueName = NOTIFICATION_QUEUE
    priority: Annotated[int, Meta(ge=0, le=9)] = 9
    retry: Retry = Retry(max_attempts=20, initial_ms=5_000, max_ms=600_000)
    # The default exceeds the ten minutes for which `notifications/mail.py` awaits a server's reply.
    # An attempt that ended earlier could send the mail twice.
    timeout_ms: Annotated[int, Meta(ge=1, le=MAX_DELAY_MS)] | None = 900_000
    requires: Tags = ()


class NotificationRulePut(Request, frozen=True, kw_only=True):
    """A notification rule.

    Two notifications are at least `group_ms` apart, and up to 16 times that while the condition
    lasts. `include_output` adds the end of each dead job's output. Links begin with `ui_url`;
    default: the leader's web UI. `owner` names the tool or file that manages the rule.

    With `by`, such as "06:00", a schedule is overdue while its last time before the latest 06:00
    in its own time zone has not succeeded. It takes the place of `condition.for_ms`.
    """

    condition: NotificationCondition
    job: NotificationJob
    group_ms: Annotated[int, Meta(ge=1_000, le=86_400_000)] = 60_000
    send_cleared: bool = True
    include_output: bool = False
    ui_url: Annotated[str, Meta(max_length=500)] = ""
    owner: Annotated[str, Meta(max_length=64)] = ""
    # It is no part of the condition, whose unknown fields an older client could not decode.
    by: Annotated[str, Meta(max_length=32)] | UnsetType = UNSET


class NotificationDelivery(Answer, frozen=True, kw_only=True):
    """What became of a notification's job. `problem` says why it is late or has failed."""

    execution_id: str
    created_at: str
    state: ExecutionStateName
    test: bool = False
    problem: str = ""


class NotificationRuleView(Answer, frozen=True, kw_only=True):
    """A rule and its state.

    A rule is `firing` from its first event or notification, at `since`, until it has cleared.
    `count` is the number of events in that time, or of current subjects, which `subjects` begins to
    list. `unreported` events wait for the next notification.
    """

    name: str
    condition: NotificationCondition
    job: NotificationJob
    group_ms: int
    send_cleared: bool
    include_output: bool
    ui_url: str
    owner: str
    description: str
    state: Literal["ok", "firing"]
    since: str | None
    count: int
    unreported: int
    subjects: tuple[str, ...]
    last_notification: NotificationDelivery | None
    version: str = ""
    """For `If-Match`. It changes with the definition that is shown here."""
    by: str = ""


class NotificationRuleList(Answer, frozen=True):
    """All rules that the caller may see, by name."""

    rules: list[NotificationRuleView]
    applied_index: int


class NotificationRuleChanged(Answer, frozen=True):
    """The result of putting or deleting a rule."""

    name: str
    status: Literal["created", "changed", "unchanged", "deleted"]


class NotificationTestSent(Answer, frozen=True):
    """The execution that delivers a test notification."""

    execution_id: str


class NotificationExample(Answer, frozen=True, kw_only=True):
    """One dead job, failed workflow, schedule, queue or limit. It stands for `count` similar ones.

    `id` is that of the execution, the workflow or the schedule's job. `message` is the error
    message or the cause. All texts are plain and may contain anything that a job or user wrote.
    `given_name` is the name that a schedule's put gave, if that had to be rewritten to make `name`.
    """

    name: str
    id: str = ""
    queue: str = ""
    task: str = ""
    arguments: str = ""
    error_type: str = ""
    message: str = ""
    output: str = ""
    count: int = 1
    url: str = ""
    given_name: str = ""


class Notification(Answer, frozen=True, kw_only=True):
    """The argument `notification` of a rule's job.

    `count` is the number of events since the previous notification, or of the schedules, queues or
    limits that are affected now; it is 0 unless `status` is `firing`. `total` is the number of
    events since the condition began, at `since`. `cleared` names subjects that are fine again.
    `id` is the same on every attempt to deliver it.
    """

    id: str
    rule: str
    cluster: str
    condition: str
    status: NotificationStatus
    title: str
    count: int = 0
    total: int = 0
    since: str
    examples: tuple[NotificationExample, ...] = ()
    cleared: tuple[str, ...] = ()
    url: str
