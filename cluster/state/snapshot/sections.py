"""The kinds of chunk in a snapshot, by their stored numbers."""

from typing import Final

from timeball.cluster.state.schema import feature_levels

(
    HEADER,
    QUEUES,
    CONFIGURED,
    INSTRUCTED,
    JOBS,
    EXECUTIONS,
    FINISHED,
    DEAD,
    KEYS,
    REQUESTS,
    CLAIMS,
    END,
) = range(12)
RECEIPTS = 12
API_KEYS = 13
WORKFLOWS = 14
DECLARATIONS = 15
OUTBOX = 16
BULK_ACTIONS = 17
NOTIFICATION_RULES = 18
STAGED_LETTER = 19
DECLARED_QUEUES = 20
SERVED_QUEUES = 21
STORE_USES = 22
LIMITS = 23
DRAINING_VERSIONS = 26
DECLARED_TASKS = 35
AUDIT_LOG = 36

PIECE = 127
"""No kind of record: leading bytes of the records of the next other chunk (see `writer`)."""

LEVELS: Final[dict[int, int]] = {
    **dict.fromkeys(range(QUEUES, END), feature_levels.FIRST_LEVEL),
    RECEIPTS: feature_levels.RECEIPTS,
    API_KEYS: feature_levels.API_KEYS,
    WORKFLOWS: feature_levels.WORKFLOWS,
    DECLARATIONS: feature_levels.DECLARATIONS,
    OUTBOX: feature_levels.OUTBOX,
    BULK_ACTIONS: feature_levels.BULK_ACTIONS,
    NOTIFICATION_RULES: feature_levels.NOTIFICATIONS,
    STAGED_LETTER: feature_levels.DURABLE_TASKS,
    DECLARED_QUEUES: feature_levels.DECLARED_QUEUES,
    SERVED_QUEUES: feature_levels.SERVED_QUEUES,
    STORE_USES: feature_levels.STORE_USES,
    LIMITS: feature_levels.NAMED_LIMITS,
    DRAINING_VERSIONS: feature_levels.PINNED_RUNS,
    DECLARED_TASKS: feature_levels.DECLARED_TASKS,
    AUDIT_LOG: feature_levels.AUDIT_LOG,
}
"""The feature level that introduced each kind of record, in stream order.

A new kind takes the next unused number and goes last here. The end chunk stays last in the stream.
"""


def at_level(level: int) -> list[int]:
    """Return the kinds of record in a snapshot at this feature level."""
    return [kind for kind, needed in LEVELS.items() if needed <= level]
