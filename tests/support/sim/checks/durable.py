"""Checks durable executions against what their workers and clients observed.

Only the open lease may write, so tokens put the observations of one execution in order, however
late a response arrives. `_History` goes through them in that order and knows what must be stored.

What must hold:

- A stored checkpoint never changes, goes missing or runs again. A stale token stores nothing.
- Messages are received once and in order, and each call has one child.
- No wait ends early, or outlasts its condition.
- No lease begins in a pause or after a deadline.
"""

import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any, NamedTuple

from msgspec.structs import replace

from support.sim.clients.base import Environment
from timeball.client import messages
from timeball.client.messages.internal_records import ACCEPTED

ACKNOWLEDGED = ("accepted", "duplicate")
CLEANUP = "cleanup."
"""Starts the names of the checkpoints of a clean-up."""
DONE = "done"
"""The warning of every success. Its progress is its token."""
Stored = messages.Checkpoint | messages.CheckpointView


def hash_of(value: str) -> int:
    """Return the `call_hash` with which a worker writes a value."""
    return zlib.crc32(value.encode()) + 1


class Interval(NamedTuple):
    """When a request was first sent and when its response arrived, in true time."""

    sent_ms: int
    seen_ms: int
    judge_ms: int
    """No node had a later time when the response arrived."""


class Deadline(NamedTuple):
    """When a wait was first requested, and the earliest time that a node could give its end."""

    sent_ms: int
    earliest_ms: int


@dataclass
class Run:
    """What a client did to one execution and its descendants."""

    label: str
    execution_id: str = ""
    delivered_ms: int = 0
    """When any of them was last delivered."""
    sent: dict[str, list[tuple[str, Interval]]] = field(default_factory=lambda: defaultdict(list))
    """By name: the value of each stored message, and its first acknowledgement."""
    unread: list[messages.MessageView] | None = None
    """Set once the execution has ended for good."""
    replays: list[Interval] = field(default_factory=list)
    ended_sleeps: dict[str | None, int] = field(default_factory=dict)
    """When the client first tried to end each sleep. None stands for all of them."""
    lost_children: set[str] = field(default_factory=set)
    """Those that were cancelled, or are no longer stored. A replay may create them again."""


@dataclass
class Suspending:
    """A suspension that was sent."""

    item: messages.Suspension
    deadline: Deadline
    acknowledged: bool = False


class DurableChecker:
    """Collects the observations of one simulation."""

    def __init__(self, around: Environment) -> None:
        self.around = around
        self.counts: Counter[str] = Counter()
        self.runs: dict[str, Run] = {}
        self.leaps_ms: list[int] = []
        """When all clocks moved log time far ahead, which ends waits (reference/recovery.md)."""
        self.parents: dict[str, str] = {}
        """The parent of each child that a checkpoint has named."""
        self.purged: set[str] = set()
        """The executions whose purge a director has asked for."""
        self.begun: set[str] = set()
        self.cleaned_up: set[str] = set()
        """The executions that were delivered at all, and for a clean-up."""
        self._histories: dict[str, _History] = {}
        self._ended: dict[str, int] = defaultdict(int)
        """By execution: the highest token whose lease is known to have ended."""

    def since(self, sent_ms: int) -> Interval:
        return Interval(sent_ms, self.around.true_ms(), self.around.judge_us() // 1_000)

    def is_stale(self, execution_id: str, token: int) -> bool:
        """Whether some worker has seen that this lease has ended."""
        return token <= self._ended[execution_id]

    def lease_ended(self, execution_id: str, token: int) -> None:
        self._ended[execution_id] = max(self._ended[execution_id], token)

    def _history(self, run: Run, execution_id: str) -> _History:
        if execution_id not in self._histories:
            self._histories[execution_id] = _History(self, run, execution_id)
        return self._histories[execution_id]

    def _deadline(self, delay_ms: int) -> Deadline:
        now_ms = self.around.true_ms()
        return Deadline(now_ms, now_ms + self.around.earliest_lead_ms + delay_ms)

    def delivered(self, run: Run, delivery: messages.Delivery, when: Interval) -> None:
        run.delivered_ms = when.seen_ms
        self.lease_ended(delivery.execution_id, delivery.token - 1)
        history = self._history(run, delivery.execution_id)
        table = delivery.durable or messages.Durable(0, [])
        history.add(delivery.token, history.delivered, table, when)
        self.begun.add(delivery.execution_id)
        if table.cancelled:
            self.cleaned_up.add(delivery.execution_id)

    def writing(self, run: Run, item: messages.CheckpointWrite) -> None:
        """Note a write that is about to be sent, and whose token may still be valid."""
        deadline = self._deadline(item.delay_ms or item.timeout_ms or 0)
        if item.until_ms is not None:
            deadline = deadline._replace(earliest_ms=item.until_ms)
        history = self._history(run, item.execution_id)
        history.add(item.token, history.writing, item, deadline)

    def wrote(self, item: messages.CheckpointWrite, result: Any, when: Interval) -> None:
        history = self._histories[item.execution_id]
        history.add(item.token, history.wrote, item, result, when)

    def suspending(self, item: messages.Suspension) -> Suspending:
        history = self._histories[item.execution_id]
        suspending = Suspending(item, self._deadline(item.delay_ms or 0))
        history.add(item.token, history.suspending, suspending)
        return suspending

    def stale_answered(self, item: Any, verdict: str) -> None:
        """Check the verdict on a write or a suspension that was first sent with a stale token."""
        self.counts["stale writes"] += 1
        if verdict in ACKNOWLEDGED:
            self.around.violated(f"stale_write: {item} is {verdict}")

    def read(
        self, run: Run, view: messages.ExecutionView, table: messages.CheckpointList, when: Interval
    ) -> None:
        """Note the checkpoints of an execution that has ended."""
        history = self._history(run, view.execution_id)
        history.add(_after_attempts(view), history.read, table, when)

    def replayed_from(self, view: messages.ExecutionView, kept: list[str]) -> None:
        history = self._histories[view.execution_id]
        history.add(_after_attempts(view), history.replayed_from, kept)

    def check_waits(self, settled: Iterable[str], view: messages.ExecutionView) -> None:
        """Check a view against the checkpoints that an earlier read showed as settled."""
        self.counts["waits inspected"] += len(view.waiting_for or ())
        if names := sorted({wait.name for wait in view.waiting_for or ()} & {*settled}):
            self.around.violated(f"suspended: {view.execution_id} waits for the settled {names}")

    def check_renewal(self, item: messages.CheckpointWrite, result: Any) -> None:
        """Check the first write of a retry, which has created a checkpoint."""
        self.counts["renewals"] += 1
        if not result.renewed:
            self.around.violated(f"renewal: {item} has not renewed the attempts")

    def check_annotations(self, view: messages.ExecutionView) -> None:
        """Check what a success has carried. A full queue drops that (reference/memory.md)."""
        if view.state == "succeeded" and not self.around.limits.refuses:
            self.counts["annotations"] += 1
            if view.progress != view.attempts[-1].token or DONE not in view.warnings:
                self.around.violated(f"annotation: {view} lacks its last progress or warning")

    def judge(self, executions: list[messages.ExecutionView] | None) -> None:
        """Check all observations. `executions` are those of a cluster at rest."""
        for history in self._histories.values():
            history.check()
        if executions is not None:
            expected = self.parents | {run.execution_id: None for run in self.runs.values()}
            found = {one.execution_id: one.parent_id for one in executions}
            unconfirmed = {name: len(x.unconfirmed_calls) for name, x in self._histories.items()}
            for child, parent in sorted(expected.items() ^ found.items(), key=str):
                if child not in expected and unconfirmed.get(parent):
                    unconfirmed[parent] -= 1
                    continue
                if child in self.purged and self.around.history.records[child].facts is None:
                    continue  # it was a dead letter, which a purge deletes
                problem = "is missing" if child not in found else "was not requested"
                self.around.violated(f"child_once: {child} with the parent {parent} {problem}")
            self.counts["children"] += len(self.parents)


def _after_attempts(view: messages.ExecutionView) -> float:
    return view.attempts[-1].token + 0.5 if view.attempts else 0


class _History:
    """The observations of one execution, and what follows from those checked so far."""

    def __init__(self, checker: DurableChecker, run: Run, execution_id: str) -> None:
        self._checker, self._run, self._id = checker, run, execution_id
        self._counts = checker.counts
        self._observations: list[tuple[float, Callable[..., None], tuple[Any, ...]]] = []
        self._generation = 0
        self._known: dict[str, Stored] = {}
        self._values: dict[str, list[Any]] = defaultdict(list)
        """By name: the values of the writes that may have been stored."""
        self._deadlines: dict[str, Deadline] = {}
        self._consumed: dict[str, list[str]] = defaultdict(list)
        """By message name: what was received before the latest restart."""
        self._retried_calls: dict[str, str] = {}
        """The child of each call that a replay may have dropped."""
        self.unconfirmed_calls: set[str] = set()
        """Calls that were sent, but that no response or later read has shown. Each may have created
        one child: retention can remove the parent before anyone reads its checkpoints."""
        self._drops: dict[str, list[list[str]]] = defaultdict(list)
        """By name: what each write that may have been stored drops. Those are in `_values`."""
        self._suspension: Suspending | None = None
        self._table_asked_ms = 0

    def add(self, token: float, method: Callable[..., None], *arguments: Any) -> None:
        self._observations.append((token, method, arguments))

    def check(self) -> None:
        for _, method, arguments in sorted(self._observations, key=itemgetter(0)):
            method(*arguments)
        if self._id == self._run.execution_id and self._run.unread is not None:
            self._check_messages(self._run.unread)

    def _violated(self, rule: str, what: str) -> None:
        self._checker.around.violated(f"{rule}: {self._id} of {self._run.label}: {what}")

    # --- observations --------------------------------------------------------------------------

    def writing(self, item: messages.CheckpointWrite, deadline: Deadline) -> None:
        self._values[item.name].append(item.value)
        self._drops[item.name].append(item.drop or [])
        if item.kind == "call" and item.name not in self._known:
            self.unconfirmed_calls.add(item.name)
        first = self._deadlines.get(item.name, deadline)
        self._deadlines[item.name] = Deadline(*map(min, first, deadline, strict=True))

    def wrote(self, item: messages.CheckpointWrite, result: Any, when: Interval) -> None:
        stored = result.checkpoint
        self.unconfirmed_calls.discard(item.name)
        if result.verdict == "accepted":
            self._counts["checkpoints"] += 1
            if item.name in self._known:
                self._violated("checkpoint_changed", f"{item.name} was created twice")
            if item.kind == "value":
                stored = replace(stored, value=item.value)
        else:
            self._counts["repeated writes"] += 1
        self._see(stored, when)
        for name in self._dropped_by(stored):
            self._known.pop(name, None)

    def _dropped_by(self, stored: Stored) -> list[str]:
        writes = zip(self._values.get(stored.name, ()), self._drops[stored.name], strict=False)
        return next((drop for value, drop in writes if value == stored.value), [])

    def suspending(self, suspension: Suspending) -> None:
        self._suspension = suspension

    def delivered(self, table: messages.Durable, when: Interval) -> None:
        suspension = self._suspension
        if table.cancelled:
            self._check_cleanup(suspension, table)
        elif suspension is not None and suspension.acknowledged:
            if not self._was_retried(suspension, when):
                self._check_resumption(suspension, table, when)
        self.read(table, when)

    def _was_retried(self, suspension: Suspending, when: Interval) -> bool:
        """A replay delivers a cancelled child at once (guides/child-jobs.md). Its waits go on."""
        is_cancelled = self._run.lost_children & {self._id, self._checker.parents.get(self._id)}
        return bool(is_cancelled) and any(
            suspension.deadline.sent_ms <= replay.seen_ms and replay.sent_ms <= when.seen_ms
            for replay in self._run.replays
        )

    def read(self, table: messages.Durable | messages.CheckpointList, when: Interval) -> None:
        self.unconfirmed_calls.clear()
        suspension, self._suspension = self._suspension, None
        if suspension and suspension.item.restart and table.generation == self._generation + 1:
            self._restarted(suspension.item.value)
        if table.generation != self._generation:
            found = f"the generation is {table.generation}, not {self._generation}"
            self._violated("checkpoint_changed", found)
            self._generation = table.generation
        if any(
            self._table_asked_ms <= replay.seen_ms and replay.sent_ms <= when.seen_ms
            for replay in self._run.replays
        ):
            self._forget_possible_failures()
        self._table_asked_ms = when.sent_ms
        names = [one.name for one in table.checkpoints]
        for name in (name for one in table.checkpoints for name in self._dropped_by(one)):
            self._counts["dropped waits"] += 1
            self._known.pop(name, None)
            if name in names:
                self._violated("checkpoint_changed", f"{name} was dropped, but is stored")
        if lost := [name for name in self._known if name not in names]:
            self._violated("checkpoint_lost", f"{lost} would run again")
        previous, self._known = self._known, {}
        for one in table.checkpoints:
            if one.name.startswith(ACCEPTED):  # no lease writes it, but it must not be lost either
                self._known[one.name] = one
                continue
            if one.name in previous:
                self._known[one.name] = previous[one.name]
            self._see(one, when)

    def replayed_from(self, kept: list[str]) -> None:
        self._generation += 1
        for by_name in (
            self._known,
            self._values,
            self._drops,
            self._deadlines,
            self._retried_calls,
        ):
            for name in by_name.keys() - kept:
                del by_name[name]

    def _restarted(self, value: Any) -> None:
        self._counts["restarts"] += 1
        for one in self._known.values():
            if one.kind == "receive" and one.status == "done":
                self._consumed[one.message].append(one.value)
        self.replayed_from([])
        self._values[messages.RESTART_CHECKPOINT].append(value)

    def _forget_possible_failures(self) -> None:
        """A replay tries failed calls and timed-out receives again (guides/clean-up.md)."""
        for name, one in list(self._known.items()):
            if one.kind in ("receive", "call") and one.status != "done":
                del self._known[name]
                if one.child_id:
                    self._retried_calls[name] = one.child_id

    # --- rules ---------------------------------------------------------------------------------

    def _see(self, new: Stored, when: Interval) -> None:
        old = self._known.get(new.name)
        self._known[new.name] = new
        if old is None:
            values = self._values.get(new.name, [])
            if not values or (new.kind == "value" and new.value not in values):
                self._violated("stale_write", f"no valid lease wrote {new}")
                return
            if getattr(new, "call_hash", 0) and new.call_hash != hash_of(new.value):
                self._violated("checkpoint_changed", f"{new} has the hash of another write")
        elif _fixed_part(old, old) != _fixed_part(new, old):
            self._violated("checkpoint_changed", f"{old} became {new}")
        if old is not None and old.status != "pending":
            return
        if new.kind == "call":
            self._check_call(new)
        elif new.kind == "receive":
            self._check_receive(new, when)
        elif new.kind == "sleep" and new.status == "done":
            self._counts["sleeps"] += 1
            self._check_not_early(new.name, self._deadlines[new.name], when)

    def _may_be_replaced(self, child: str) -> bool:
        """A lost child's children were cancelled with it.

        Those that have begun and not cleaned up must resume (guides/child-jobs.md).
        """
        lost = self._run.lost_children
        must_resume = child in self._checker.begun and child not in self._checker.cleaned_up
        return child in lost or (self._id in lost and not must_resume)

    def _check_call(self, call: Stored) -> None:
        self._checker.parents[call.child_id] = self._id
        earlier = self._retried_calls.pop(call.name, call.child_id)
        if earlier != call.child_id and not self._may_be_replaced(earlier):
            self._violated("child_once", f"{call.name} created {earlier} and {call.child_id}")
        if call.status == "done" and call.value != call.child_id:
            self._violated("child_once", f"{call} does not have its child's result")
        if call.error is not None and call.error.message.startswith("deadlock:"):
            self._violated("deadlock", f"there is only one key, but {call} has failed")
        self._counts["failed calls"] += call.status == "failed"

    def _check_receive(self, receive: Stored, when: Interval) -> None:
        """A receive has no message only if earlier ones can have taken all that came in time."""
        if receive.status in ("done", "failed"):  # a cancellation fails it
            return
        acknowledged = [ack for _, ack in self._run.sent[receive.message]]
        deadline = self._deadlines[receive.name]
        if receive.status == "pending":
            arrived = sum(ack.seen_ms < when.sent_ms for ack in acknowledged)
        else:
            self._counts["timeouts"] += 1
            self._check_not_early(receive.name, deadline, when)
            if self._leapt(deadline, when):
                return
            arrived = sum(ack.judge_ms < deadline.earliest_ms for ack in acknowledged)
        taken = len(self._consumed[receive.message])
        for one in self._known.values():
            if one is receive:
                break
            taken += one.message == receive.message and one.status != "timed_out"
        if self._id == self._run.execution_id and arrived > taken:
            self._violated("message_missed", f"{arrived} had arrived, {taken} taken, but {receive}")

    def _check_cleanup(self, sent: Suspending | None, table: messages.Durable) -> None:
        self._counts["clean-ups"] += 1
        if sent is not None and sent.acknowledged and sent.item.cleaned_up:
            self._violated("cleanup", "it resumes after its clean-up")
        for one in table.checkpoints:
            if one.status == "pending" and not one.name.startswith(CLEANUP):
                self._violated("cleanup", f"the cancellation has not interrupted {one}")

    def _check_resumption(self, sent: Suspending, table: messages.Durable, when: Interval) -> None:
        item = sent.item
        if item.restart:
            if table.generation == self._generation:
                self._violated("checkpoint_changed", "an acknowledged restart has no effect")
        elif item.waiting_for:
            self._counts["resumptions"] += 1
            pending = {one.name for one in table.checkpoints if one.status == "pending"}
            if pending >= {*item.waiting_for} and not self._checker.leaps_ms:
                self._violated("sleep_early", f"it resumed, but {item.waiting_for} are pending")
        else:
            self._counts["snoozes"] += 1
            self._check_not_early("a snooze", sent.deadline, when)

    def _check_not_early(self, name: str, deadline: Deadline, when: Interval) -> None:
        # An operator may end a sleep (reference/actions.md).
        ended = self._run.ended_sleeps if self._id == self._run.execution_id else {}
        if any(key in ended and ended[key] <= when.seen_ms for key in (name, None)):
            return
        early_ms = deadline.earliest_ms - when.judge_ms
        if early_ms > 0 and not self._leapt(deadline, when):
            self._violated("sleep_early", f"{name} ended {early_ms} ms early")

    def _leapt(self, deadline: Deadline, when: Interval) -> bool:
        return any(deadline.sent_ms <= at_ms <= when.seen_ms for at_ms in self._checker.leaps_ms)

    def _check_messages(self, unread: list[messages.MessageView]) -> None:
        """What was received, followed by what is unread, is what was sent."""
        found = defaultdict(list, {name: [*values] for name, values in self._consumed.items()})
        for one in self._known.values():
            if one.kind == "receive" and one.status == "done":
                found[one.message].append(one.value)
        self._counts["messages received"] += sum(map(len, found.values()))
        for message in unread:
            found[message.name].append(message.value)
        for name in sorted({*found, *self._run.sent}):
            sent = [value for value, _ in self._run.sent[name]]
            if found[name] != sent:
                rule = "message_order"
                if Counter(sent) - Counter(found[name]):
                    rule = "message_lost"
                elif len(found[name]) > len(sent):
                    rule = "message_twice"
                self._violated(rule, f"{sent} were sent, but it has {found[name]}")


def _fixed_part(checkpoint: Stored, earlier: Stored) -> tuple[Any, ...]:
    """Return the fields that may not change once `earlier` has been seen."""
    outcome = () if earlier.status == "pending" else (checkpoint.status, checkpoint.value)
    return checkpoint.kind, checkpoint.message, checkpoint.child_id, *outcome
