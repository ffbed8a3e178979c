"""The one list of the reasons why jobs wait, and so of the ways to be stuck.

`diagnosis` finds them. The views of queues and executions, the attention list, notifications and
metrics only render what it finds. The alert rules take severities and remedies from the metrics.
"""

import enum

from timeball.client.messages import Severity
from timeball.cluster.runtime.advice import advice

NOTICEABLE_MS = 1_000
"""After a shorter wait, an execution may just be on its way to a worker."""
_INTENDED = ("warning", 86_400_000, True)
"""A wait that an operator has asked for raises no alarm until it has lasted for a day."""


class Cause(enum.Enum):
    """Why jobs wait. Where several apply, the earlier one is shown first."""

    def __init__(
        self,
        text: str,
        remedy: str,
        severity: Severity | None = None,
        stuck_after_ms: int = NOTICEABLE_MS,
        is_intended: bool = False,
    ) -> None:
        self.text = text
        """A sentence without its full stop. It may use `{subject}`, `{count}` and `{jobs}`."""
        self.remedy = remedy
        self.severity = severity
        """That of being stuck for this cause. None for a backlog, which is never stuck."""
        self.stuck_after_ms = stuck_after_ms
        self.is_intended = is_intended

    # Faults.
    STORE_FAILING = (
        "Workers cannot use the store {subject}",
        "Restore the object store, or the workers' access to it",
        "critical",
    )
    LIMIT_UNDECLARED = (
        "{subject} is not declared",
        "Start a worker of the app that declares the limit, or use `timeball limits set`",
        "critical",
    )
    LIMIT_TOO_LOW = (
        "{subject} allows less than the cost of {jobs}",
        "Raise its rate with `timeball limits set`, or cancel the jobs",
        "critical",
    )
    # Members with equal values would be aliases, so the remedies of these must differ.
    MISSING_VERSION = (
        "No worker has the task {subject}",
        "Start a worker of that version, or use `timeball versions move`",
        "critical",
    )
    WORKERS_DRAINING = (
        "No worker has the task {subject}",
        "Start a worker of the current version, or use `timeball versions resume`",
        "critical",
    )
    WORKERS_QUIET = (
        "Only quiet workers could take {jobs}",
        "Resume one with `timeball workers resume`, or start another",
        "critical",
    )
    UNKNOWN_TASK = (
        "No worker has the task {subject}",
        "Start a worker that has the task in this queue, or cancel the jobs. If the task or its "
        "module was renamed, give the task its old name in `aliases=`",
        "critical",
    )
    MISSING_APP = (
        "No worker has the task {subject}",
        "Start a worker of that app; if it was renamed, give the new workers `--tag of-app:OLD`",
        "critical",
    )
    UNKNOWN_ARGUMENTS = (
        "No worker understands the arguments of {jobs} ({subject})",
        "Deploy code that accepts the arguments, or cancel the jobs",
        "critical",
    )
    MISSING_TAGS = (
        "No worker has the tags {subject}",
        "Start a worker with `--tag` for each required tag, or cancel the jobs",
        "critical",
    )
    NO_WORKER = ("No worker is claiming", "Start a worker for this queue", "critical")
    PARKED = (
        "Replays that differ have parked {jobs} ({subject})",
        "Roll the deploy back, or decide on each difference that `timeball parked list` shows",
        "critical",
    )
    KEY_HELD_BY_DEAD = (
        "A dead letter holds the concurrency key of {jobs} ({subject})",
        "Fix its cause and use `timeball dead replay ID`; for a step, cancel its workflow if that "
        "still runs, and retry it. Or go on without it: `timeball dead purge ID`",
        "critical",
    )
    FULL_QUEUE_STALLED = (
        "Its work fills {subject}, and none of it ends",
        "Send what its started jobs wait for, cancel them, or raise the quota or the nodes' memory",
        "critical",
        30_000,
    )
    LIMIT_FULL = (
        "{subject} has no memory for new keys",
        "Give the nodes more memory, or give the limit a shorter period or fewer keys",
        "critical",
        60_000,
    )
    WORKERS_STALLED = (
        "{subject}, and no job has started lately",
        "Look for hanging jobs with `timeball workers running NAME`, or add capacity",
        "warning",
        300_000,
    )

    # What an operator has asked for.
    CLUSTER_PAUSED = (
        "The cluster is paused",
        "Resume it with `timeball cluster resume`",
        *_INTENDED,
    )
    QUEUE_PAUSED = (
        "The queue is paused",
        "Resume it with `timeball queue resume`",
        *_INTENDED,
    )
    TENANT_PAUSED = (
        "The tenant of {jobs} is paused ({subject})",
        "Resume it with `timeball tenant resume`, or cancel the jobs",
        *_INTENDED,
    )
    LIMIT_PAUSED = (
        "{subject} is paused",
        "Resume it with `timeball limits resume`, or cancel the jobs",
        *_INTENDED,
    )
    LIMIT_HELD = (
        "{subject} is held",
        "Wait for the end of the hold, or use `timeball limits resume`",
        *_INTENDED,
    )
    # Making one key wait is the purpose of a rate per key, so this is no backlog.
    KEY_AT_RATE = (
        "{subject} is at its rate limit",
        "Wait for the next period, or raise the key's rate with `timeball limits set`",
        *_INTENDED,
    )
    JOB_PAUSED = (
        "A pause stops {jobs} ({subject})",
        "Use `timeball execution resume`, or cancel the jobs",
        *_INTENDED,
    )
    SCHEDULE_PAUSED = (
        "The schedule of {jobs} is paused ({subject})",
        "Use `timeball job resume`, or cancel a schedule that is no longer needed",
        *_INTENDED,
    )

    # Backlogs.
    QUEUE_FULL = (
        "Its work fills {subject}, so {count} executions wait for others to end",
        "To speed that up, raise the quota or the nodes' memory, or cancel executions",
    )
    QUEUE_LIMIT = ("At its {subject}", "To speed that up, use `timeball queue set`")
    NAMED_LIMIT = (
        "Named limits stop {count} of its due jobs",
        "To speed that up, use `timeball limits set`",
    )
    CATCH_UP_LIMIT = (
        "The catch-up limit of {subject} runs per second delays {jobs}",
        "To speed that up, raise the setting `catch_up_per_s`",
    )
    WORKERS_BUSY = ("All workers are busy", "To speed that up, add workers")

    @property
    def label(self) -> str:
        """Its name in the API and in metrics."""
        # Renaming a member therefore changes the API, and the labels that alerts match.
        return self.name.lower()


STUCK_CAUSES = tuple(cause for cause in Cause if cause.severity is not None)
_OF_MEMORY = (Cause.QUEUE_FULL, Cause.FULL_QUEUE_STALLED, Cause.LIMIT_FULL)


def remedy_of(cause: Cause) -> str:
    """Return a cause's remedy, without its full stop."""
    # A directory has a default limit on its memory, so the remedy names the setting to raise.
    if advice().is_directory and cause in _OF_MEMORY:
        return f"{cause.remedy}. For more memory, {advice().more_memory}"
    return cause.remedy


class OrdinaryWait(enum.Enum):
    """Why one execution waits if no `Cause` holds it up. No queue reports these."""

    def __init__(self, label: str, text: str = "It waits for {subject}", remedy: str = "") -> None:
        self.label = label
        """Its name in the API."""
        self.text = text
        self.remedy = remedy

    DELAY = ("delay", "It waits for its time")
    RETRY = ("retry", "It waits for its next attempt")
    SNOOZE = ("snooze",)
    SLEEP = ("sleep",)
    MESSAGE = ("message", "It waits for {subject}", "To send it, use `timeball execution send`")
    CHILD = ("child",)
    JOB = ("job",)
    SCHEDULE_TIME = (
        "schedule_time",
        "It waits for {subject}",
        "If that time has passed without a run, add one with `timeball job backfill`",
    )
    REPLY = ("reply",)
    ACQUIRE = ("acquire",)
    PREDECESSOR = ("predecessor", "It waits for the job that had its idempotency key")
    DEBOUNCE = ("debounce", "It waits for an earlier job with its debounce key")
    OVERLAP = ("overlap", "It waits for another run of its schedule")
    BACKFILL = ("backfill", "It waits for its turn in a backfill")
    BATCH = ("batch", "It waits for more jobs of its batch")
    DUE = ("due", "It is due, and waits in queue {subject}")
