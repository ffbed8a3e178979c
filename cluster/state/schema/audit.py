"""The entries of the audit log, as the log and snapshots store them (decision 0050).

All structs are positional. Add a field only at the end, with a default.
"""

from typing import Final

import msgspec

REVEAL: Final = "revealArguments"
RESTORE: Final = "restoreBackup"
START_AFTER_RESTORE: Final = "startAfterRestore"
"""The actions that are not the id of an endpoint."""
_ROUTINE_WITHOUT_JOBS: Final = (
    "createWorkflow",
    "cancelWorkflow",
    "retryWorkflow",
    "sendOutboxRows",
    "releaseOutboxRows",
    "holdLimit",
)


# The limits travel in the log because nodes may be configured differently, and must all drop the
# same entries.
class AuditRetention(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=0):
    """The limits of the audit log. The leader sends its own with each entry."""

    keep_ms: int
    max_bytes: int


DEFAULT_RETENTION: Final = AuditRetention(366 * 86_400_000, 67_108_864)


class AuditNote(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What only the API knows of a request. The rest of its entry follows from the operation."""

    retention: AuditRetention
    is_person: bool = False
    detail: str = ""
    job: int = 0
    """The job that the request names, if any."""
    queues: tuple[str, ...] = ()
    """The queues or queue patterns of an action whose operation names none."""
    admins_only: bool = False
    emits_event: bool = False


class Affected(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A part of an action, which only a caller that may use all of its queues can see."""

    queues: tuple[str, ...]
    """A named limit is given as in an API key's scope. Empty means the whole cluster."""
    jobs: tuple[int, ...] = ()


class AuditEntry(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """One action. Ids increase with the log."""

    id: int
    time_ms: int
    actor: str
    is_person: bool
    action: str
    target: str
    detail: str
    # An action may span queues, and a key that is limited to some sees only its own parts.
    affected: tuple[Affected, ...]
    admins_only: bool

    @property
    def is_routine(self) -> bool:
        """Whether it is about particular jobs or workflows. A change needs a new feature level."""
        # A full log drops routine entries first, so that a flood of them cannot push out important
        # ones. A reveal names jobs, but is important: it records access to sensitive arguments.
        has_jobs = any(part.jobs for part in self.affected)
        return self.action in _ROUTINE_WITHOUT_JOBS or (has_jobs and self.action != REVEAL)


# A search uses this summary to say whether entries that it would have matched are missing.
class DroppedEntries(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The entries of one action that a full log has dropped."""

    action: str
    count: int
    first_ms: int
    last_ms: int
    actors: tuple[str, ...] | None
    queues: tuple[str, ...] | None
    """As in `Affected`, with "" for the whole cluster. Each list is None once it is too long."""
    max_job: int
    """No entry of a later job was dropped."""
    admins_only: bool
