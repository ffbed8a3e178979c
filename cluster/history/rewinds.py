"""The point from which a replay or a continuation runs again, and the messages that it repeats."""

from __future__ import annotations

from itertools import dropwhile
from typing import Final, NamedTuple

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.cluster.state.model.records import Execution


class Rewind(NamedTuple):
    """The first checkpoint to discard, or "" for none, and whether their messages go too."""

    checkpoint: str = ""
    drop_messages: bool = False

    def repeated_messages(self, execution: Execution | None) -> int:
        """Count the messages that an execution has received, and would receive again."""
        if self.drop_messages or execution is None or execution.table is None:
            return 0
        # Discarding a receive puts its message back into the inbox, unless `drop_messages` is set.
        names = dropwhile(lambda name: name != self.checkpoint, execution.table.checkpoints)
        return execution.table.count_received(set(names))


NO_REWIND: Final = Rewind()


def parse_rewind(body: messages.Replay | messages.ContinueRequest) -> Rewind:
    """Raises InvalidRequest."""
    # Without a checkpoint no receive is discarded, so the option would silently do nothing.
    if body.drop_messages and not body.from_checkpoint:
        raise InvalidRequest.at("drop_messages", "allowed only with `from_checkpoint`")
    return Rewind(body.from_checkpoint or "", body.drop_messages)


def repeat_warning(execution_id: str, count: int) -> str:
    """Return the warning for a count of `repeated_messages`."""
    what = "1 message comes" if count == 1 else f"{count} messages come"
    return (
        f"{what} again that {execution_id} has already received. If its steps now ask other"
        " questions, they get those old answers: --drop-messages (`drop_messages`) leaves them out"
    )
