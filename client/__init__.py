"""The public Python API: clients, the worker, tasks, message types and exceptions.

Only messages and exceptions are imported with the package. Every other name is imported when it is
first used, so a program that only submits jobs never loads the worker.
"""

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

from timeball.client import aliases
from timeball.client.errors import (
    Conflict,
    DuplicateJob,
    EventsGone,
    IncompleteHistoryWarning,
    InternalError,
    InvalidRequest,
    KeyReused,
    LeaseLost,
    NotCaughtUp,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    PreconditionFailed,
    QueueDraining,
    StorageFull,
    TimeballError,
    TooLarge,
    Unauthenticated,
    Unavailable,
)
from timeball.client.messages import (
    After,
    ApiKeyCreated,
    ApiKeyRole,
    ApiKeyView,
    At,
    AtRule,
    BulkAction,
    BulkPreview,
    Claimed,
    ClusterView,
    Consistency,
    Cron,
    CronRule,
    DatesExcluded,
    DeadGroups,
    DeadReason,
    Debounce,
    Delivery,
    Event,
    EventType,
    Every,
    EveryRule,
    ExecutionView,
    Failure,
    FateView,
    FireView,
    FoundExecution,
    Heartbeat,
    Hold,
    Idempotency,
    JobBackfilled,
    JobCancelled,
    JobChanged,
    JobCreated,
    JobExplained,
    JobTriggered,
    JobView,
    LeftAlone,
    NewJob,
    NewStep,
    ParentResult,
    Purged,
    QueueDetails,
    QueueSettings,
    RateLimit,
    Replayed,
    Report,
    Retry,
    Schedule,
    SchedulePreviewed,
    SnapshotBegun,
    Statistics,
    StepContext,
    StepView,
    Success,
    TimeRepaired,
    Timetable,
    TimetableView,
    Union,
    WindowExcluded,
    WorkflowChanged,
    WorkflowCreated,
    WorkflowSummary,
    WorkflowView,
)

if TYPE_CHECKING:
    from timeball.client.api.client import Client
    from timeball.client.api.connection import DEFAULT_URLS, InsecureKeyWarning
    from timeball.client.api.sync_client import SyncClient
    from timeball.client.current import configure, current_client, current_sync_client, use_client
    from timeball.client.handlers import Handler, RunIn
    from timeball.client.handlers.context import (
        ExecutionCancelled,
        ExecutionContext,
        NonRetryable,
        RetryLater,
        Signal,
        current_execution,
    )
    from timeball.client.handlers.limits.soft_timeouts import SoftTimeout
    from timeball.client.handlers.process_pool import ProcessDied
    from timeball.client.handlers.run_hooks import TaskRun
    from timeball.client.handlers.timeouts import AttemptTimedOut
    from timeball.client.hooks.enqueue import OutgoingJob
    from timeball.client.middleware import CreateMiddleware, HandlerMiddleware
    from timeball.client.outbox.errors import NotCommitted, RowRefused
    from timeball.client.outbox.outbox import Outbox, OutboxStatus
    from timeball.client.outbox.table import StoredRow
    from timeball.client.tasks import (
        App,
        Envelope,
        InvalidArguments,
        SyncTaskJob,
        Task,
        TaskFailed,
        TaskJob,
        UnknownTask,
        task,
    )
    from timeball.client.times import ScheduleWarning
    from timeball.client.transport.failover import Backoff
    from timeball.client.worker import Worker, WorkerStartError, on_shutdown, on_startup, run_worker
    from timeball.client.workflows import (
        Step,
        SyncWorkflowRun,
        Workflow,
        WorkflowFailed,
        WorkflowRun,
    )

__all__ = [
    "DEFAULT_URLS",
    "After",
    "ApiKeyCreated",
    "ApiKeyRole",
    "ApiKeyView",
    "App",
    "At",
    "AtRule",
    "AttemptTimedOut",
    "Backoff",
    "BulkAction",
    "BulkPreview",
    "Claimed",
    "Client",
    "ClusterView",
    "Conflict",
    "Consistency",
    "CreateMiddleware",
    "Cron",
    "CronRule",
    "DatesExcluded",
    "DeadGroups",
    "DeadReason",
    "Debounce",
    "Delivery",
    "DuplicateJob",
    "Envelope",
    "Event",
    "EventType",
    "EventsGone",
    "Every",
    "EveryRule",
    "ExecutionCancelled",
    "ExecutionContext",
    "ExecutionView",
    "Failure",
    "FateView",
    "FireView",
    "FoundExecution",
    "Handler",
    "HandlerMiddleware",
    "Heartbeat",
    "Hold",
    "Idempotency",
    "IncompleteHistoryWarning",
    "InsecureKeyWarning",
    "InternalError",
    "InvalidArguments",
    "InvalidRequest",
    "JobBackfilled",
    "JobCancelled",
    "JobChanged",
    "JobCreated",
    "JobExplained",
    "JobTriggered",
    "JobView",
    "KeyReused",
    "LeaseLost",
    "LeftAlone",
    "NewJob",
    "NewStep",
    "NonRetryable",
    "NotCaughtUp",
    "NotCommitted",
    "NotFound",
    "Outbox",
    "OutboxStatus",
    "OutcomeUnknown",
    "OutgoingJob",
    "Overloaded",
    "ParentResult",
    "PermissionDenied",
    "PreconditionFailed",
    "ProcessDied",
    "Purged",
    "QueueDetails",
    "QueueDraining",
    "QueueSettings",
    "RateLimit",
    "Replayed",
    "Report",
    "Retry",
    "RetryLater",
    "RowRefused",
    "RunIn",
    "Schedule",
    "SchedulePreviewed",
    "ScheduleWarning",
    "Signal",
    "SnapshotBegun",
    "SoftTimeout",
    "Statistics",
    "Step",
    "StepContext",
    "StepView",
    "StorageFull",
    "StoredRow",
    "Success",
    "SyncClient",
    "SyncTaskJob",
    "SyncWorkflowRun",
    "Task",
    "TaskFailed",
    "TaskJob",
    "TaskRun",
    "TimeRepaired",
    "TimeballError",
    "Timetable",
    "TimetableView",
    "TooLarge",
    "Unauthenticated",
    "Unavailable",
    "Union",
    "UnknownTask",
    "WindowExcluded",
    "Worker",
    "WorkerStartError",
    "Workflow",
    "WorkflowChanged",
    "WorkflowCreated",
    "WorkflowFailed",
    "WorkflowRun",
    "WorkflowSummary",
    "WorkflowView",
    "configure",
    "current_client",
    "current_execution",
    "current_sync_client",
    "on_shutdown",
    "on_startup",
    "run_worker",
    "task",
    "use_client",
]

_LAZY = {
    "api.client": "Client",
    "api.connection": "DEFAULT_URLS InsecureKeyWarning",
    "api.sync_client": "SyncClient",
    "current": "configure current_client current_sync_client use_client",
    "handlers": "Handler RunIn",
    "handlers.context": "ExecutionCancelled ExecutionContext NonRetryable RetryLater Signal"
    " current_execution",
    "handlers.limits.soft_timeouts": "SoftTimeout",
    "handlers.process_pool": "ProcessDied",
    "handlers.timeouts": "AttemptTimedOut",
    "handlers.run_hooks": "TaskRun",
    "hooks.enqueue": "OutgoingJob",
    "middleware": "CreateMiddleware HandlerMiddleware",
    "outbox.errors": "NotCommitted RowRefused",
    "outbox.outbox": "Outbox OutboxStatus",
    "outbox.table": "StoredRow",
    "tasks": "App Envelope InvalidArguments SyncTaskJob Task TaskFailed TaskJob UnknownTask task",
    "times": "ScheduleWarning",
    "transport.failover": "Backoff",
    "worker": "Worker WorkerStartError on_shutdown on_startup run_worker",
    "workflows": "Step SyncWorkflowRun Workflow WorkflowFailed WorkflowRun",
}
"""The names that are imported above only for type checkers, by module."""

aliases.import_all(f"{__name__}.messages")

if not TYPE_CHECKING:  # or type checkers would accept any name

    def __getattr__(name: str) -> object:
        for module, names in _LAZY.items():
            if name in names.split():
                value = globals()[name] = getattr(import_module(f"{__name__}.{module}"), name)
                return value
        if name.isidentifier() and name[0] != "_" and find_spec(f"{__name__}.{name}"):
            return import_module(f"{__name__}.{name}")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
