"""Optional job settings: task, concurrency key, required worker tags, search tags and others."""

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal, Protocol, TypedDict

from msgspec import UNSET, Meta, UnsetType

from timeball.client.messages.base import MAX_BATCH, MAX_DELAY_MS, Duration, NamedQueue, Request
from timeball.client.messages.durations import NamedUnits
from timeball.client.messages.named_limits import LimitUses
from timeball.client.messages.schedules import Retry
from timeball.client.messages.tenants import DerivedField, Tenant, TenantValue, tenant_text

DEFAULT_PRIORITY = 5
UNSTATED: dict[str, Any] = {"tenant": None, "priority": DEFAULT_PRIORITY, "partition_key": ""}
"""The fields that a job passes on to the work that it starts, with their defaults."""
MAX_TAG = 64
MAX_TAGS = 16
"""Maximum number of `tags`, and of `requires`, of one job."""
MAX_OFFERED = 64
"""Maximum number of tags in a claim."""
MAX_TASK_NAME = 200
MAX_CLAIMED_TASKS = 1_000
"""Maximum number of tasks in a claim."""

TaskName = Annotated[str, Meta(min_length=1, max_length=MAX_TASK_NAME)]
TaskNames = Annotated[tuple[TaskName, ...], Meta(max_length=MAX_CLAIMED_TASKS)]
Tag = Annotated[str, Meta(min_length=1, max_length=MAX_TAG)]
Tags = Annotated[tuple[Tag, ...], Meta(max_length=MAX_TAGS)]
"""A set: order and duplicates are ignored."""
ExpiresAfter = Annotated[int, Meta(ge=1, le=MAX_DELAY_MS)]


class Batch(Request, frozen=True, omit_defaults=True, metaclass=NamedUnits):
    """Has up to `size` jobs delivered together, at most `wait_ms` after the first of them is due.

    They have the same queue, task and `key`.
    """

    size: Annotated[int, Meta(ge=1, le=MAX_BATCH)]
    wait_ms: Annotated[int, Meta(ge=0, le=MAX_DELAY_MS)] = 0
    key: Annotated[str, Meta(max_length=255)] = ""


HoldKey = bool | Literal["until_dead"]


def inheritable(passed: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """Return which of a running job's values a new job takes, if it states the options `own`."""
    taken = {name: value for name, value in passed.items() if own.get(name) is None}
    if own.get("hold_key"):  # it would pass the earlier jobs of its concurrency key, or be passed
        taken.pop("priority", None)
    tenant = own.get("tenant")
    # The jobs of a sweep over all tenants must take those tenants' turns, and not share one.
    if tenant not in (None, "") and tenant_text(tenant) != str(passed.get("tenant", "")):
        taken.pop("partition_key", None)
    return taken


# The state machine creates this job with no client at hand, perhaps before any worker has declared
# its task. So it must carry that task's own queue and options.
class Reaction(Request, frozen=True, omit_defaults=True):
    """The job that the cluster creates when an execution ends, however it ends.

    Its payload is the ended job's call, with this `task` and an `ending`. It belongs to `app`. The
    other fields are those of any job. It has the ended job's tenant, and also its `priority` and
    `partition_key` unless it states them. With `hold_key`, it inherits no priority.
    """

    task: TaskName
    queue: NamedQueue = "default"
    app: Annotated[str, Meta(max_length=MAX_TAG)] = ""
    priority: Annotated[int, Meta(ge=0, le=9)] | UnsetType = UNSET
    partition_key: Annotated[str, Meta(max_length=255)] | UnsetType = UNSET
    retry: Retry = Retry()
    timeout_ms: Annotated[int, Meta(ge=1, le=MAX_DELAY_MS)] | None = None
    concurrency_key: Annotated[str, Meta(max_length=255)] = ""
    requires: Tags = ()
    tags: Tags = ()
    cleanup_timeout_ms: Annotated[int, Meta(ge=1, le=MAX_DELAY_MS)] | None = None
    hold_key: HoldKey | None = None
    limits: LimitUses = ()
    pin: Annotated[str, Meta(max_length=MAX_TAG)] = ""
    batch: Batch | None = None


class ReactingTask(Protocol):
    """A task whose function takes an `Ending`."""

    def _as_reaction(self) -> Reaction: ...


# Every default here and in `LaterJobOptions` must be false: the node tests `any()` of these fields
# to see whether a job states an option (`cluster/api/parsing/jobs.py`).
class JobOptions(Request, frozen=True, kw_only=True):
    """Optional settings of one-time and recurring jobs.

    Jobs with the same `concurrency_key` run one at a time, unless the queue allows more. Only
    workers whose tags include all of `requires` receive the job. `tags` are for searching. An
    execution is skipped if no attempt has started `expires_after_ms` after its nominal time, and no
    retry starts after that. `task` names what the job runs; workers that list their tasks receive
    it only if they have that one. It defaults to the name in a payload `{"task": …, "args": …}`.
    An attempt starts only when all of the job's `limits` allow it.

    An execution that has not ended `deadline_ms` after it could first run is cancelled, whatever
    it is doing. A replay starts that time again.

    After a cancellation, a durable task with `cleanup_timeout_ms` resumes for at most that long, to
    clean up. A job with `hold_key` keeps its `concurrency_key` from its first start until it ends,
    and lends it to its children. With a limit of one, such jobs run in strict order. A dead letter
    keeps the key until it is replayed or purged, unless `hold_key` is "until_dead".
    """

    concurrency_key: Annotated[str, Meta(max_length=255)] = ""
    requires: Tags = ()
    tags: Tags = ()
    expires_after_ms: ExpiresAfter | None = None
    task: Annotated[str, Meta(max_length=MAX_TASK_NAME)] = ""
    cleanup_timeout_ms: Annotated[int, Meta(ge=1, le=MAX_DELAY_MS)] | None = None
    hold_key: HoldKey | None = None
    deadline_ms: ExpiresAfter | None = None
    limits: LimitUses = ()
    pin: Annotated[str, Meta(max_length=MAX_TAG)] = ""
    """The name of an app. Each execution stays on the version of it that began the execution."""
    batch: Batch | None = None


class LaterJobOptions(JobOptions, frozen=True, kw_only=True):
    """Further settings. `JobPut` repeats them last, so that its own fields keep their positions."""

    on_end: Reaction | None = None
    # The node reads these two by position, apart from the options that jobs share.
    tenant: Tenant | None = None
    """The customer for whom the job works. Null: that of the job that starts it, if any."""
    derived: tuple[DerivedField, ...] = ()
    """The fields that the caller has not stated, because they come from an argument or from the
    job that starts this one. A repeat of the idempotency key may differ in them."""


# The structs above are the wire form. This types the keywords of the client's methods, which also
# take timedeltas and tasks, so a new option belongs in both.
class JobOptionKeywords(TypedDict, total=False):
    """The optional settings as keyword arguments, with the types that the client accepts."""

    concurrency_key: str
    requires: Sequence[str]
    tags: Sequence[str]
    expires_after_ms: Duration | None
    task: str
    cleanup_timeout_ms: Duration | None
    hold_key: HoldKey | None
    pin: str
    deadline_ms: Duration | None
    limits: Sequence[Any]
    batch: Batch | None
    on_end: ReactingTask | Reaction | None
    tenant: TenantValue | None
