"""The limits that `apply` enforces on everything in the log.

The API rejects or truncates input earlier, with an explanation. These limits are the last check.
They are the same on every node and are therefore part of the replicated rules.
"""

# Compiled with mypyc.

from typing import Final

from timeball.cluster.state.schema import feature_levels

MAX_TIME_MS: Final = 253_402_300_799_999
"""The end of the year 9999 (UTC). No timestamp in the state is later."""

MAX_DURATION_MS: Final = 100 * 366 * 86_400_000
"""A hundred years: no delay, lease, timeout or backoff is longer."""

MAX_LOOKAHEAD_MS: Final = 100
"""How long before its due time, in log time, an execution may be leased. The claim's response is
held until the due time (see `dispatch.claims.lease_ahead`).
"""

MAX_QUEUE_CHARS: Final = 200
# Tests lower the limits that are not `Final`. mypyc would compile a `Final` into its readers.
MAX_QUEUES = 100_000
"""Queues that hold at least one job."""
MAX_CONFIGURED_QUEUES = 100_000
"""Queues with non-default settings, with or without jobs."""
MAX_CONCURRENCY: Final = 1_000_000
MAX_RATE: Final = 1_000_000
"""A rate limit's executions per period, and its burst."""
MAX_RATE_PERIOD_MS: Final = 86_400_000
MAX_PAYLOAD_BYTES: Final = 1_048_576
MAX_STORED_STEPS: Final = 1_000
MAX_STORED_STEPS_BYTES: Final = 256 * 1024
"""These two limit the workflow of a recurring job, which starts within one entry."""
MAX_RESULT_BYTES: Final = 1_048_576
MAX_PROGRESS_BYTES: Final = 1_024
MAX_PAUSED_TENANTS: Final = 10_000
MAX_KEY_CHARS: Final = 256
"""Idempotency keys, partition keys and request ids."""
MAX_FINGERPRINT_BYTES: Final = 64
MAX_WORKER_CHARS: Final = 200
MAX_DRAINING_VERSIONS = 1_000
MAX_SERVED_QUEUES = 2_000
"""Queues that are remembered to have had a worker."""
MAX_INSTRUCTIONS = 100_000
"""Workers that have an instruction."""
INSTRUCTION_KEPT_MS: Final = 86_400_000
"""How long an instruction is kept."""
MAX_ERROR_TYPE_CHARS: Final = 200
MAX_ERROR_MESSAGE_CHARS: Final = 2_000
MAX_BACKTRACE_CHARS: Final = 8_192
MAX_OUTPUT_BYTES: Final = 8_192
OUTPUTS_KEPT: Final = 5
"""Of an execution's attempts that have output, the latest that keep it."""
MAX_ATTEMPTS: Final = 2**31 - 1
MAX_MULTIPLIER_PCT: Final = 10_000
MAX_DELAYS: Final = 50
"""Delays that a retry policy lists."""
MAX_NON_RETRYABLE_ERRORS: Final = 16
"""Error types that a retry policy names."""
MAX_TAGS: Final = 16
"""Tags of a job, and separately the tags that it requires of a worker."""
MAX_TAG_CHARS: Final = 64
MAX_BATCH_SIZE: Final = 1_000
"""The most jobs in one call of a batch task. They fit in one claim."""
MAX_TASK_CHARS: Final = 200
MAX_REQUIREMENTS = 10_000
"""Distinct non-empty tag sets that the jobs of one queue require."""
MAX_OCCURRENCES_PER_ADVANCE: Final = 1_000
MAX_SETTING: Final = 10**12
MAX_RULES: Final = 16
"""Rules of a timetable, and separately its exclusions."""
MAX_TIMES: Final = 1_000
"""Times in one rule, and day ranges in one exclusion."""
MAX_EXPRESSION_CHARS: Final = 256
MAX_REASON_CHARS: Final = 500
MAX_CAUGHT_UP: Final = 10_000
MAX_API_KEYS = 10_000
"""Stored API keys. Revoked and expired ones are removed to make room."""
MAX_API_KEY_QUEUES: Final = 32
"""Queue patterns of one API key."""

HISTORY_KEPT: Final = 100
"""Entries in a recurring job's timetable history."""
FORMER_TIMETABLES_KEPT: Final = 10
"""Timetables that a recurring job remembers, after edits have replaced them."""
BACKFILLED_TIMES_KEPT: Final = 1_000
"""Backfilled times whose latest run a recurring job remembers, after that has left memory."""
MAX_BACKFILLS_AT_ONCE: Final = 1_000
MAX_BUFFERED: Final = 1_000
"""Runs of one job that wait for their turn under the overlap rule `buffer_all`."""
MAX_SKIPS: Final = 100
"""Upcoming times of one job that are marked to be skipped."""

ATTEMPTS_KEPT: Final = 25
"""The latest attempts kept per execution. Attempt numbers show how many were dropped."""

# The bound keeps one entry from stalling a node. The part per touched record lets retention keep up
# with any load.
TRIM_STEP: Final = 256
"""Old records of each kind that one entry removes, plus one per record that it touched."""
RETRIED_MS: Final = 30_000
"""How long a client repeats a request by default. Its id does not give way meanwhile."""


# These four limits were lower at feature level 1, and all nodes must refuse the same operations.


def max_queues(level: int) -> int:
    """`MAX_QUEUES` at a feature level."""
    return _at_level(level, MAX_QUEUES, 10_000)


def max_configured_queues(level: int) -> int:
    """`MAX_CONFIGURED_QUEUES` at a feature level."""
    return _at_level(level, MAX_CONFIGURED_QUEUES, 10_000)


def max_instructions(level: int) -> int:
    """`MAX_INSTRUCTIONS` at a feature level."""
    return _at_level(level, MAX_INSTRUCTIONS, 1_000)


def max_requirements(level: int) -> int:
    """`MAX_REQUIREMENTS` at a feature level."""
    return _at_level(level, MAX_REQUIREMENTS, 256)


def _at_level(level: int, limit: int, at_first_level: int) -> int:
    # The old limit also holds when a new release applies an old journal, which must give the same
    # state. `min` respects a limit that a test has lowered.
    return limit if level >= feature_levels.HIGHER_LIMITS else min(limit, at_first_level)
