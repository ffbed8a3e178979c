"""The stored form of a bulk action (decision 0041)."""

from typing import Final

import msgspec

from timeball.cluster.state.schema.bounds import MAX_QUEUE_CHARS

KINDS: Final = ("cancel", "empty", "run_now", "retry", "move", "force_cancel")
CANCEL, EMPTY, RUN_NOW, RETRY, MOVE, FORCE_CANCEL = KINDS  # the last skips clean-ups; level 10
OF_PARKED: Final = ("go_on", "retry_parked", "wake_parked")  # level 23
GO_ON, RETRY_PARKED, WAKE_PARKED = OF_PARKED  # the last is the leader's own, for one execution
STATES = ("running", "finished", "stopped", "failed")
RUNNING, FINISHED, STOPPED, FAILED = STATES

MAX_RUNNING: Final = 20
MAX_KEPT: Final = 100
"""Running and ended actions together. The oldest ended one makes room for a new one."""
MAX_FILTER_CHARS: Final = 8_192
MAX_DETAIL_CHARS: Final = 500
_WITH_VALUES: Final = (
    "q",
    "text",
    "arg",
    "tag",
    "tenant",
    "idempotency_key",
    "partition_key",
    "concurrency_key",
)
"""The conditions of a filter that may hold personal data."""


class Remedy(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The arguments of an action on parked runs."""

    difference: str = ""
    """If it is not empty, runs that are parked for another difference are left alone."""
    from_checkpoint: str = ""
    drop_messages: bool = False
    keep_messages: bool = False
    """With neither, a run is left alone if an old message could answer a step that runs again."""


class BulkRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What to do, to which executions, and for whom."""

    kind: str
    # The leader logs the executions that match, so nodes never have to agree on a filter's meaning.
    filter: str
    """JSON, which only the leader interprets."""
    queue: str = ""
    """The filter's queue, if it names one."""
    to_queue: str = ""
    stops_running: bool = False
    """Whether a cancel also applies to leased executions."""
    key_name: str = ""
    # The action outlasts its request and its leader, so it keeps the caller's rights itself.
    scope: tuple[str, ...] = ()
    """The queue patterns of the API key; empty if it may use every queue."""
    expected: int = -1
    """How many matches the client has previewed; -1 if it has not."""
    remedy: Remedy | None = None  # feature level 23

    def masked(self) -> BulkRequest:
        """Return it without the values in its filter."""
        # The result goes into the node's log and into events, and replaces the request of an ended
        # action after an erase. It is only shown, never evaluated.
        try:
            conditions = msgspec.json.decode(self.filter, type=dict[str, str])
        except msgspec.DecodeError:
            # The state stores any text, and calls this from a rule, which must not raise.
            return self
        conditions |= {name: "***" for name in _WITH_VALUES if name in conditions}
        return msgspec.structs.replace(self, filter=msgspec.json.encode(conditions).decode())

    def is_valid(self) -> bool:
        return (
            self.kind in (KINDS if self.remedy is None else (GO_ON, RETRY_PARKED))
            and len(self.filter) <= MAX_FILTER_CHARS
            and max(len(self.queue), len(self.to_queue)) <= MAX_QUEUE_CHARS
            and bool(self.to_queue) is (self.kind == MOVE)
            and (self.kind in (CANCEL, FORCE_CANCEL) or not self.stops_running)
        )


class BulkAction(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A bulk action and its progress. Its id is a job id: earlier jobs have lower ones."""

    id: int
    request: BulkRequest
    started_ms: int
    state: str = RUNNING
    finished_ms: int = 0
    # Each `StepBulk` names its number, so a step that is proposed twice is applied once.
    steps: int = 0
    position: tuple[int, ...] = ()
    """Where the leader's scan continues; empty at its start."""
    changed: int = 0
    asked_to_stop: int = 0
    """The part of `changed` that was running."""
    left_alone: tuple[tuple[str, int], ...] = ()
    """Counts by reason, sorted."""
    detail: str = ""
    """What it waits for, or why it failed or was stopped."""

    def stored(self) -> BulkAction:
        """Return it for a snapshot. Without a remedy, it has the bytes of feature level 22."""
        if self.request.remedy is not None:
            return self
        return msgspec.structs.replace(self, request=msgspec.structs.astuple(self.request)[:-1])
