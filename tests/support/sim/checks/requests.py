"""Checks that a request reaches one job and has one reply, which every asker gets.

A request's value is unique, and is also its id.

An inbox that has been closed must be empty.
"""

from collections import defaultdict
from typing import TYPE_CHECKING

import msgspec

from support.sim.mixed.programs import REQUEST
from timeball.cluster.state.model.records import ExecutionState

if TYPE_CHECKING:
    from support.sim.checks.mixed import MixedChecker, Tracked


def _received_by(run: Tracked) -> list[str]:
    stored = run.execution.table.checkpoints.values()
    return [one.message_id for one in stored if one.message == REQUEST and one.message_id]


class RequestsChecker:
    """Follows the inboxes and replies of the mixed jobs."""

    def __init__(self, jobs: MixedChecker) -> None:
        self._jobs, self._violated = jobs, jobs.around.violated
        self._recipients: dict[str, Tracked] = {}
        self._received: set[str] = set()
        self._replies: defaultdict[str, set[str]] = defaultdict(set)
        self._latest: dict[tuple[str, str], str] = {}
        """By execution and request: its reply."""

    def follow(self, run: Tracked) -> None:
        """Note the requests and replies that an execution has after an entry."""
        if (table := run.execution.table) is None:
            return
        held = [one.id for one in table.messages if one.name == REQUEST]
        received = _received_by(run)
        for value in [*held, *received]:
            first = self._recipients.setdefault(value, run)
            # A job that is moved to another time gets another execution, with the same inbox.
            if first.job_id == run.job_id or self._has_passed_on(first, value):
                self._recipients[value] = run
            # A continuation gets copies of the messages (reference/edge-cases/history.md).
            elif not (run.continues or self._forgets()):
                self._violated(
                    f"request_twice: {value} has reached {first.job_id} and {run.job_id}"
                )
        self._received.update(received)
        for value, stored in table.replies():
            self._replies[value].add(reply := msgspec.msgpack.decode(stored.value))
            # A step that an operator runs again replies again (guides/clean-up.md).
            if self._latest.setdefault((run.id, value), reply) != reply and not run.is_rewound:
                self._violated(f"request_twice: {value} has the replies {self._replies[value]}")
        if table.is_closed and table.unread:
            self._violated(f"request_lost: {run.id} has closed its inbox on {table.messages}")

    def _has_passed_on(self, run: Tracked, value: str) -> bool:
        """A success passes an unread request to the next job (reference/edge-cases/messages.md)."""
        unread = [one.id for one in run.execution.table.messages]
        has_it = value in self._received or value in [*unread, *_received_by(run)]
        return run.execution.state is ExecutionState.SUCCEEDED and not has_it

    def _forgets(self) -> bool:
        """Whether a full budget has pushed out the id of a repeat (reference/memory.md)."""
        return self._jobs.around.history.repeats_a_forgotten_id

    def has_reply(self, execution_id: str, value: str) -> bool:
        return (execution_id, value) in self._latest

    def acknowledged(self, value: str) -> None:
        if value not in self._recipients:
            self._violated(f"request_lost: {value} was acknowledged, and has reached no job")

    def got_reply(self, value: str, reply: str) -> None:
        self._jobs.counts["replies"] += 1
        if reply not in self._replies[value]:
            self._violated(f"request_reply: the asker of {value} got {reply!r}")

    def got_no_reply(self, execution_id: str, value: str, status: str) -> None:
        """A replayed dead letter may still reply (reference/protocol/durable-tasks.md)."""
        if self.has_reply(execution_id, value) and not self._jobs.runs[execution_id].was_replayed:
            self._violated(f"request_reply: {execution_id} replied to {value}, which is {status}")
