"""What the Python reference shows, on which page, and which internal names it leaves out."""

from typing import NamedTuple

CLIENT = "timeball.client"
MESSAGES = "timeball.client.messages"
WORKER_MESSAGES = f"{MESSAGES}.worker"


class Page(NamedTuple):
    """A page of the reference. It begins with the docstring of `introduced_by`, if that is set."""

    title: str
    names: dict[str, str]
    """For each module to import from, its names on this page, separated by spaces."""
    introduced_by: str = ""
    summary: str = ""
    """What the index shows for a page without `names`."""


PAGES = {
    "tasks": Page(
        "Tasks",
        {
            CLIENT: "App Running task Task BatchTask SyncTaskJob TaskJob SyncTaskSchedule "
            "TaskSchedule PreparedCall "
            "TaskFailed InvalidArguments "
            "UnknownTask Ending "
            "Envelope"
        },
    ),
    "handlers": Page(
        "Inside a task",
        {
            CLIENT: "current_execution ExecutionContext Signal RetryLater NonRetryable SoftTimeout "
            "ExecutionCancelled Handler"
        },
    ),
    "durable": Page(
        "Durable tasks",
        {
            CLIENT: "StreamReader SyncStreamReader "
            "Acquired SyncAcquired "
            "BlockingCalls Snooze Suspended ChildFailed JobFailed ReceiveTimeout CheckpointError "
            "TaskRequest SyncTaskRequest RequestFailed ReplyTimeout "
            "CheckpointMismatch BlockTimeout TransactionInDoubt"
        },
    ),
    "agents": Page(
        "Durable agents",
        {
            f"{CLIENT}.agents": "uses_durable_calls checkpointed",
            f"{CLIENT}.agents.pydantic_ai": "Durable",
            f"{CLIENT}.agents.langgraph": "create_agent durable",
            f"{CLIENT}.agents.openai_agents": "DurableRunner",
        },
    ),
    "schedules": Page(
        "Schedules and job options",
        {
            CLIENT: "At After Every Interval Cron Union EveryRule CronRule AtRule DatesExcluded "
            "WindowExcluded Schedule Timetable ScheduleWarning Retry Idempotency Debounce "
            "Batch Reaction validate_schedule",
            MESSAGES: "Recurring JobOptions LaterJobOptions Duration Time",
        },
    ),
    "workflows": Page(
        "Workflows", {CLIENT: "Workflow Step SyncWorkflowRun WorkflowRun WorkflowFailed"}
    ),
    "declared-tasks": Page(
        "Declared tasks",
        {
            MESSAGES: "TaskView TaskDefinition DeclaredOptions TaskLimit NewTaskJob "
            "TaskDeclarations DeclaredTask"
        },
    ),
    "limits": Page(
        "Limits and tenants",
        {CLIENT: "Limit LimitUse LimitView LimitWait TenantView TenantChanged"},
    ),
    "outbox": Page(
        "Outbox",
        {
            CLIENT: "Outbox OutboxStatus StoredRow NotCommitted RowRefused",
            f"{CLIENT}.sqlalchemy": "add_tables",
        },
    ),
    "notifications": Page(
        "Notifications",
        {
            CLIENT: "NotificationCondition NotificationJob Notification NotificationExample "
            "NotificationRuleView NotificationDelivery"
        },
    ),
    "clients": Page(
        "Clients",
        {
            CLIENT: "configure current_client current_sync_client use_client Client SyncClient "
            "Backoff DEFAULT_URLS InsecureKeyWarning UsageWarning"
        },
    ),
    "workers": Page(
        "Workers",
        {
            CLIENT: "run_worker on_startup on_shutdown Worker RunIn WorkerStartError ProcessDied",
            f"{CLIENT}.runners": "CommandRunner WebhookRunner",
        },
    ),
    "errors": Page(
        "Request errors",
        {
            CLIENT: "TimeballError InvalidRequest TooLarge KeyReused Unauthenticated "
            "PermissionDenied NotFound Conflict LeaseLost DuplicateJob QueueDraining EventsGone "
            "StoredValueLost "
            "PreconditionFailed Overloaded Unavailable NotCaughtUp StorageFull OutcomeUnknown "
            "InternalError IncompleteHistoryWarning",
            f"{CLIENT}.errors": "MethodNotAllowed UnsupportedMediaType NotAcceptable",
        },
        introduced_by=f"{CLIENT}.errors",
    ),
    "messages": Page("Requests and responses", {}, MESSAGES, "what clients send and return"),
    "worker-protocol": Page(
        "Worker protocol", {}, WORKER_MESSAGES, "what workers and nodes send each other"
    ),
    "middleware": Page(
        "Hooks, middleware and tracing",
        {
            CLIENT: "OutgoingJob TaskRun AttemptTimedOut HandlerMiddleware CreateMiddleware",
            f"{CLIENT}.middleware": "Handle Create CreateMany CreateManyMiddleware for_create_many",
            f"{CLIENT}.otel": "trace_create trace_handler",
            f"{CLIENT}.sentry": "TimeballIntegration",
        },
        introduced_by=f"{CLIENT}.middleware",
    ),
    "fencing": Page(
        "Fencing",
        {
            f"{CLIENT}.fencing": "StaleToken check",
            f"{CLIENT}.fencing.postgres": "create_tables fenced fenced_async once once_async hold "
            "forget TABLES",
            f"{CLIENT}.fencing.sqlite": "create_tables fenced once forget TABLES",
        },
        introduced_by=f"{CLIENT}.fencing",
    ),
    "testing": Page(
        "Testing",
        {
            "timeball.testing": "ImmediateCluster RecordingCluster Enqueued VirtualCluster "
            "SyncVirtualCluster forbid_real_clusters allow_real_cluster RealClusterForbidden "
            "NotIdle ReplayDiffers TimeStood Instant"
        },
    ),
}
"""The pages without names get the message types that `timeball.client` exports or that a shown
signature or field uses. The rest of that module describes HTTP bodies and their limits, which the
protocol reference covers."""

TYPE_NAMES = {"T_co": "R", "Options": "dict[str, Any]", "JobsOf": "list"}
"""What signatures show in place of these names, which have no entry."""

INTERNAL = {
    f"{CLIENT}.errors": (
        "PROBLEM_PREFIX INBOX_FULL QUEUE_FULL QUEUE_LEFTOVERS STORE_CHANGED ACCESS_ERRORS"
        " from_problem"
    ),
    f"{CLIENT}.fencing.postgres": "Connection AsyncConnection Cursor",
    "App": "create_middleware include middleware module",
    "Backoff": "bound_ms draw_ms",
    "Client": "connection_settings direct_urls rng surroundings",
    "ExecutionContext": "add_output cancel follow_ups is_interrupted lose output packed_progress "
    "durable limit_holder start_durable set_packed_progress stop worker_access "
    "annotations enqueues masker may_finish notes retry_on started_work task_call warnings",
    "InvalidRequest": "at",
    "MethodNotAllowed": "among",
    "EventsGone": "before",
    "NotFound": "at",
    "Outbox": "database keep_sent_ms",
    "QueueDraining": "at",
    "Signal": "calling set",
    "SyncClient": "stepped",
    "SyncTaskJob": "of",
    "Task": "arguments batch_per declared_options declared_schedules fit handling is_declared",
    "TaskJob": "of",
    "VirtualCluster": "way",
}
"""For each module or class, the names that only Timeball itself should use."""

CREATED_BY_TIMEBALL = {
    "BatchTask",
    "BlockingCalls",
    "ExecutionContext",
    "PreparedCall",
    "Signal",
    "Step",
    "Task",
}
"""Classes whose constructors are left out, as are those of exceptions that users do not raise."""
RAISED_BY_USERS = {"RetryLater", "Snooze"}

TEST_ARGUMENTS = {
    *("monotonic_ms", "now_ms", "pause", "rng", "surroundings", "transport", "wall_clock_ms"),
}
"""Constructor arguments through which Timeball's own tests replace clocks and the network."""


def is_internal(owner: str, name: str) -> bool:
    """Return whether the reference leaves out this name of a module or class."""
    return name.startswith("_") or name in INTERNAL.get(owner, "").split()
