"""The audit log: who did what, and when."""

from typing import Literal

from timeball.client.messages.api_keys import ApiKeyName
from timeball.client.messages.base import Answer, Request

ActorKind = Literal["key", "person", "anonymous"]


class AuditEntry(Answer, frozen=True, kw_only=True):
    """One action. A caller that is limited to queues gets only the part in those queues."""

    entry_id: str
    at: str
    actor: str
    """The name of an API key or a person. Empty if the cluster requires no keys."""
    actor_kind: ActorKind
    action: str
    """The endpoint's operation id, such as `cancelJob`, `revealArguments`, or one of a restore."""
    target: str
    """The id or name that the request gave, if any."""
    detail: str
    """The fields of the request. Those that may hold a secret are listed without their values."""
    queues: tuple[str, ...]
    """Also queue patterns, and named limits as `limit:NAME`. Empty for the whole cluster."""
    job_ids: tuple[str, ...]
    """The jobs that the action changed or created, and the one that it named."""


class DroppedAuditEntries(Answer, frozen=True, kw_only=True):
    """All entries of one action that the log has dropped because it was full."""

    action: str
    count: int | None
    """Null if some of them may be in queues that the caller may not see."""
    first_at: str
    last_at: str
    actors: tuple[str, ...]
    """Empty if there were more than eight, or if `count` is null."""


class AuditPage(Answer, frozen=True):
    """One page of entries, newest first. It may be short or empty and still have a `cursor`."""

    entries: list[AuditEntry]
    cursor: str | None
    applied_index: int
    dropped: tuple[DroppedAuditEntries, ...] = ()
    """The actions whose dropped entries may have matched the search."""


class NodeAction(Request, frozen=True):
    """What a follower has done for the caller, and asks the leader to record."""

    # A follower cannot write to the log, and sends this with its caller's key. So any such caller
    # can send it too, and must not be able to forge the entries of other actions.
    action: Literal["takeBackup", "takeSnapshot"]
    node: ApiKeyName


class ActionRecorded(Answer, frozen=True):
    """The audit log has the entry from this index on."""

    applied_index: int
