"""Remembers which tasks wait for room in an inbox, so that cycles of such waits are found.

Such a task snoozes and asks again, so the state does not show what it waits for. A new leader
learns it from the next attempts.
"""

from collections import OrderedDict
from typing import Final, NamedTuple

from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.durable import CheckpointStatus

_MAX_ASKERS: Final = 10_000

_Identity = tuple[int, int]


class _Refusal(NamedTuple):
    """The latest refusal of one asker's request."""

    recipient: _Identity
    progress: tuple[object, object]
    """That of the asker and of the recipient."""
    token: int
    """The lease in which the asker was first refused with this progress."""
    is_confirmed: bool
    """A later lease was refused too, and the asker has no other wait that could wake it."""


class InboxWaits:
    """The latest askers that have found an inbox full."""

    def __init__(self) -> None:
        self._refusals: OrderedDict[_Identity, _Refusal] = OrderedDict()

    def note_refusal(self, asker: Execution, recipient: Execution) -> None:
        """Record that the current lease of `asker` has found the inbox of `recipient` full."""
        wait = _identity(recipient), (_progress(asker), _progress(recipient))
        # Removing it first moves it to the end, so that the askers that are evicted are the quiet
        # ones.
        before = self._refusals.pop(_identity(asker), None)
        # One refusal proves little: the asker may go on to make room in its own inbox. Only one in
        # a later lease, with no progress between, shows that it waits.
        token = before.token if before is not None and before[:2] == wait else asker.token
        is_confirmed = token != asker.token and not _pending(asker)
        self._refusals[_identity(asker)] = _Refusal(*wait, token, is_confirmed)
        if len(self._refusals) > _MAX_ASKERS:
            self._refusals.popitem(last=False)

    def recipient_of(self, state: StateMachine, asker: Execution) -> Execution | None:
        """Return the execution in whose inbox `asker` needs room, if it waits for nothing else."""
        refusal = self._refusals.get(_identity(asker))
        if refusal is None or not refusal.is_confirmed or asker.state in TERMINAL:
            return None
        recipient = state.execution(*refusal.recipient)
        if recipient is None or asker.cancel_requested:
            return None
        # A refusal stays after its wait has ended. Progress on either side may mean that it has.
        return recipient if refusal.progress == (_progress(asker), _progress(recipient)) else None


def _identity(execution: Execution) -> _Identity:
    return execution.job.id, execution.nominal_ms


def _progress(execution: Execution) -> object:
    """Return a value that changes when an execution stores a checkpoint or ends a wait."""
    table = execution.table
    if table is None:
        return None
    # A restart discards the checkpoints, so their number alone could repeat. A branch whose sleep
    # has just ended may make room in the inbox, although another branch is refused before that.
    return table.generation, len(table.checkpoints), table.checkpoint_bytes, _pending(execution)


def _pending(execution: Execution) -> int:
    calls = () if execution.table is None else execution.table.checkpoints.values()
    return sum(call.status is CheckpointStatus.PENDING for call in calls)
