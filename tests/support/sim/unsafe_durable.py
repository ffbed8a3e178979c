"""Bugs in durable executions that can be patched into a run; see `unsafe`."""

from collections.abc import Callable
from typing import Any
from unittest import mock

from msgspec.structs import replace

from timeball.client.durable.record.batch_writer import CheckpointWriter
from timeball.cluster.api.endpoints.durable import continuations, outside
from timeball.cluster.api.views import executions as views
from timeball.cluster.dispatch.deadlines import DeadlineTimer
from timeball.cluster.state.apply import jobs
from timeball.cluster.state.apply.durable import successors, tables, waiters
from timeball.cluster.state.apply.durable_operations import checkpoints, children, suspension
from timeball.cluster.state.model.durable import ExecutionTable
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.durable import Checkpoint

Patch = tuple[Any, str, Any]


def _last_write_wins() -> list[Patch]:
    """A repeated write replaces the stored value."""
    write = checkpoints._write

    def overwrite(store: Any, item: Any) -> Any:
        execution = store.held(item.job, item.nominal_ms, item.token)
        table = execution and execution.table
        if table and item.value and item.name in table.checkpoints:
            table.put(replace(table.checkpoints[item.name], value=item.value))
            store.recharge(execution)
        return write(store, item)

    return [(checkpoints, "_write", overwrite)]


def _delivery_lacks_a_checkpoint() -> list[Patch]:
    """A delivery leaves out the first checkpoint, so its step runs again."""
    render = views.delivered_table

    def shortened(*arguments: Any) -> Any:
        table = render(*arguments)
        return replace(table, checkpoints=table.checkpoints[1:])

    return [(views, "delivered_table", shortened)]


def _any_token_writes() -> list[Patch]:
    """A checkpoint is stored whether or not its lease is open."""
    write = checkpoints._write

    def unfinished(store: Any, job: int, nominal_ms: int, _token: int) -> Any:
        execution = store.execution_to_change(job, nominal_ms)
        return None if execution.state in TERMINAL else execution

    def unfenced(store: Any, item: Any) -> Any:
        with mock.patch.object(type(store), "held", unfinished):
            return write(store, item)

    return [(checkpoints, "_write", unfenced)]


def _restart_drops_the_mailbox() -> list[Patch]:
    clear = ExecutionTable.clear

    def clear_all(self: ExecutionTable) -> None:
        for message in self.messages:
            self.remove_first_message(message.name)
        clear(self)

    return [(ExecutionTable, "clear", clear_all)]


def _drop_loses_messages() -> list[Patch]:
    """The message of a dropped receive does not return to the mailbox."""
    drop = checkpoints.drop

    def losing(store: Any, execution: Any, names: Any) -> None:
        table = execution.table
        for stored in filter(None, map(table.checkpoints.get, names)):
            table.put(replace(stored, message_id=""))
        drop(store, execution, names)

    return [(checkpoints, "drop", losing)]


def _newest_message_first() -> list[Patch]:
    add = ExecutionTable.add_message

    def add_in_front(self: ExecutionTable, message: Any) -> None:
        add(self, message)
        of_name = self._mailbox[message.name]
        of_name.insert(0, of_name.pop())

    return [(ExecutionTable, "add_message", add_in_front)]


def _deadlines_are_rounded() -> list[Patch]:
    """A wait with less than 200 ms left counts as over."""
    remaining_ms = Checkpoint.remaining_ms

    def rounded(self: Checkpoint, now_ms: int) -> int | None:
        left_ms = remaining_ms(self, now_ms)
        return 0 if left_ms is not None and left_ms < 200 else left_ms

    return [(Checkpoint, "remaining_ms", rounded)]


def _call_creates_two_children() -> list[Patch]:
    call = children.call

    def twice(store: Any, parent: Any, pending: Checkpoint, new: Any, shared: Any) -> Checkpoint:
        jobs.create_accepted(store, new)
        return call(store, parent, pending, new, shared)

    return [(children, "call", twice)]


def _full_budget_deadlocks() -> list[Patch]:
    """Only the whole budget limits checkpoints, and a refused one is retried in its slot."""
    settle = CheckpointWriter._settle

    def retry_in_slot(self: CheckpointWriter, batch: list[Any], results: list[Any]) -> None:
        for write, result in zip(batch, results, strict=True):
            if result.status == 429 and write.item.kind != "call":
                self._retry([write], "no room")
            else:
                settle(self, [write], [result])

    never = feature_levels.SUPPORTED_LEVEL + 1
    return [
        (feature_levels, "DRAINING_BUDGET", never),
        (CheckpointWriter, "_settle", retry_in_slot),
    ]


def _continuation_lacks_a_checkpoint() -> list[Patch]:
    """The new job gets only the worker's own checkpoints, so its steps run again."""
    build = continuations.continued_table

    async def shortened(*arguments: Any, **options: Any) -> Any:
        table, related = await build(*arguments, **options)
        return replace(table, checkpoints=table.checkpoints[:1]), related

    return [(continuations, "continued_table", shortened)]


def _inbox_always_closes() -> list[Patch]:
    return [(checkpoints, "IS_OPEN", checkpoints.IS_CLOSED)]


def _send_or_start_forgets_ended_jobs() -> list[Patch]:
    async def not_found(*_: Any) -> None:
        return None

    return [(checkpoints, "keep_receipt", lambda *_: None), (outside, "earlier_start", not_found)]


DURABLE_BUGS: dict[str, Callable[[], list[Patch]]] = {
    "last-checkpoint-write-wins": _last_write_wins,
    "delivery-lacks-a-checkpoint": _delivery_lacks_a_checkpoint,
    "any-token-writes-checkpoints": _any_token_writes,
    "restart-drops-the-mailbox": _restart_drops_the_mailbox,
    "message-ids-are-ignored": lambda: [(ExecutionTable, "has_message", lambda *_: False)],
    "drop-loses-messages": _drop_loses_messages,
    "dropped-waits-stay": lambda: [(checkpoints, "drop", lambda *_: None)],
    "newest-message-first": _newest_message_first,
    "deadlines-are-rounded": _deadlines_are_rounded,
    "nothing-wakes-a-suspension": lambda: [(tables, "wake", lambda *_: None)],
    "call-creates-two-children": _call_creates_two_children,
    "inbox-always-closes": _inbox_always_closes,
    "send-or-start-forgets-ended-jobs": _send_or_start_forgets_ended_jobs,
    "successor-begins-at-once": lambda: [(successors, "start_after", lambda *_: None)],
    "restart-drops-the-replies": lambda: [(suspension, "kept_replies", lambda _: [])],
    "full-budget-deadlocks": _full_budget_deadlocks,
    "continuation-lacks-a-checkpoint": _continuation_lacks_a_checkpoint,
    "waiters-get-no-outcome": lambda: [(waiters, "_deliver", lambda *_: None)],
    "pause-withholds-nothing": lambda: [(Execution, "is_paused", False)],
    "deadline-needs-a-claim": lambda: [(DeadlineTimer, "next_ms", lambda _: None)],
}
