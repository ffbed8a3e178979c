"""The table of execution state transitions.

`move` is the only code that sets `Execution.state`, and it rejects any transition that is not in
the table. The state diagram in the documentation is generated from the table (see `diagram`).
"""

# Compiled with mypyc.

import enum
from typing import Final, NamedTuple

from mypy_extensions import mypyc_attr

from timeball.cluster.state.model.records import Execution, ExecutionState


class TransitionEvent(enum.IntEnum):
    """The cause of a transition."""

    CLAIM = 0
    START = 1
    SUCCEED = 2
    FAIL = 3
    RELEASE = 4
    EXPIRE = 5
    CANCEL = 6
    REPLAY = 7
    SKIP = 8
    WITHDRAW = 9
    SUSPEND = 10


class Transition(NamedTuple):
    """One row: `event` takes an execution from `source` to `target` if `guard` holds."""

    source: ExecutionState
    event: TransitionEvent
    target: ExecutionState
    guard: str


_SCHEDULED: Final = ExecutionState.SCHEDULED
_LEASED: Final = ExecutionState.LEASED
_RUNNING: Final = ExecutionState.RUNNING
_SUCCEEDED: Final = ExecutionState.SUCCEEDED
_DEAD: Final = ExecutionState.DEAD
_CANCELLED: Final = ExecutionState.CANCELLED
_SKIPPED: Final = ExecutionState.SKIPPED

_HOLDER: Final = "by the latest token"
_LATE: Final = "late"
_RETRY: Final = "attempts left"
_EXHAUSTED: Final = "no attempts left, or not retryable"
_CANCEL_ASKED: Final = "cancel was requested"
_RESUMES: Final = "it ran out of time, and is about to resume with its parent or workflow"
_NOT_RESUMED: Final = "the run that was to resume it has ended first"
_EXPIRED: Final = "it would expire before the next attempt"

_ENDS_OF_LEASE: Final[list[tuple[TransitionEvent, ExecutionState, str]]] = [
    (TransitionEvent.SUCCEED, _SUCCEEDED, _HOLDER),
    (TransitionEvent.FAIL, _SCHEDULED, _RETRY),
    (TransitionEvent.FAIL, _DEAD, _EXHAUSTED),
    (TransitionEvent.FAIL, _SKIPPED, _EXPIRED),
    (TransitionEvent.FAIL, _CANCELLED, _CANCEL_ASKED),
    (TransitionEvent.RELEASE, _SCHEDULED, "attempt not counted"),
    (TransitionEvent.RELEASE, _SKIPPED, _EXPIRED),
    (TransitionEvent.RELEASE, _CANCELLED, _CANCEL_ASKED),
    # No suspension leads to SKIPPED, because an execution that has suspended does not expire.
    (TransitionEvent.SUSPEND, _SCHEDULED, "attempt not counted"),
    (TransitionEvent.SUSPEND, _CANCELLED, _CANCEL_ASKED),
    (TransitionEvent.EXPIRE, _SCHEDULED, _RETRY),
    (TransitionEvent.EXPIRE, _DEAD, _EXHAUSTED),
    (TransitionEvent.EXPIRE, _SKIPPED, _EXPIRED),
    (TransitionEvent.EXPIRE, _CANCELLED, _CANCEL_ASKED),
]
"""The same whether or not the execution has started."""

TRANSITIONS: tuple[Transition, ...] = (
    Transition(
        _SCHEDULED, TransitionEvent.CLAIM, _LEASED, "due by log-time, or nearly, and not expired"
    ),
    # A late report is accepted until the next claim, so that finished work is not done again.
    Transition(_SCHEDULED, TransitionEvent.SUCCEED, _SUCCEEDED, _LATE),
    Transition(_SCHEDULED, TransitionEvent.FAIL, _SCHEDULED, f"{_LATE}, {_RETRY}"),
    Transition(_SCHEDULED, TransitionEvent.FAIL, _DEAD, f"{_LATE}, {_EXHAUSTED}"),
    Transition(_SCHEDULED, TransitionEvent.FAIL, _SKIPPED, f"{_LATE}, {_EXPIRED}"),
    Transition(_SCHEDULED, TransitionEvent.RELEASE, _SCHEDULED, _LATE),
    Transition(_SCHEDULED, TransitionEvent.RELEASE, _SKIPPED, f"{_LATE}, {_EXPIRED}"),
    Transition(_SCHEDULED, TransitionEvent.SUSPEND, _SCHEDULED, _LATE),
    Transition(_SCHEDULED, TransitionEvent.CANCEL, _CANCELLED, ""),
    Transition(
        _SCHEDULED, TransitionEvent.SKIP, _SKIPPED, "by the overlap or catch-up rule, never leased"
    ),
    Transition(_SCHEDULED, TransitionEvent.SKIP, _SKIPPED, "expired by log-time"),
    Transition(
        _SCHEDULED,
        TransitionEvent.WITHDRAW,
        _SKIPPED,
        "not yet due, and the job was paused or edited: removed",
    ),
    Transition(_LEASED, TransitionEvent.START, _RUNNING, _HOLDER),
    *[
        Transition(held, event, to, guard)
        for held in (_LEASED, _RUNNING)
        for event, to, guard in _ENDS_OF_LEASE
    ],
    Transition(_DEAD, TransitionEvent.REPLAY, _SCHEDULED, "new attempt budget"),
    # An overdue child or step first becomes a dead letter, so the ordinary replay can resume it.
    Transition(_CANCELLED, TransitionEvent.REPLAY, _DEAD, _RESUMES),
    Transition(_SKIPPED, TransitionEvent.REPLAY, _DEAD, _RESUMES),
    Transition(_DEAD, TransitionEvent.REPLAY, _CANCELLED, f"it was cancelled; {_NOT_RESUMED}"),
    Transition(_DEAD, TransitionEvent.REPLAY, _SKIPPED, f"it was skipped; {_NOT_RESUMED}"),
)

STOPPED: Final = (_CANCELLED, _SKIPPED)
TERMINAL: Final = frozenset(
    {_SUCCEEDED, _DEAD, _CANCELLED, _SKIPPED},
)
"""States in which no report is accepted. A dead execution may still be replayed."""


def _legal() -> list[list[list[bool]]]:
    """Return whether the table has a row, by its source, event and target."""
    # `move` runs several times per execution, and indexing is cheaper than hashing enums. Guards
    # are only documentation: the callers check them.
    legal = [[[False for _ in ExecutionState] for _ in TransitionEvent] for _ in ExecutionState]
    for row in TRANSITIONS:
        legal[row.source][row.event][row.target] = True
    return legal


_LEGAL: Final = _legal()


@mypyc_attr(native_class=False)
class IllegalTransitionError(RuntimeError):
    """A transition that is not in the table was attempted. This is a bug, never bad input."""


def move(execution: Execution, event: TransitionEvent, target: ExecutionState) -> None:
    """Set the state of `execution`; raises `IllegalTransitionError` if the table forbids it."""
    source = execution.state
    if not _LEGAL[source][event][target]:
        raise IllegalTransitionError(f"{event.name} may not move {source.name} to {target.name}")
    execution.state = target
