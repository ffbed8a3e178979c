"""Stores the order of the sets in a run's arguments and outcomes; see `values.recorded_sets`."""

from typing import Any

from timeball.client.durable.record.run_parts import RunCore, RunPart
from timeball.client.messages import digest_of
from timeball.client.messages.internal_records import SETS
from timeball.client.values.recorded_sets import OF_ARGUMENTS, Orders, orders_in, with_orders

_MAX_ITEMS = 150_000
"""The facts share the limits of the task's own checkpoints, so they take under 1 MiB."""
_MIN_ITEMS = 300
"""What a fact counts as at least, so that there are at most 500."""


class SetOrders(RunPart):
    """The orders of one lease."""

    def __init__(self, core: RunCore) -> None:
        super().__init__(core)
        facts = (each.value for name, each in self._table.stored.items() if name.startswith(SETS))
        self._items = sum(map(_size, facts))
        self._has_seen_arguments = False

    def note_call(self) -> None:
        """Queue the orders of the task's arguments, at its first durable call."""
        if not self._has_seen_arguments and (task_call := self._context.task_call) is not None:
            self._has_seen_arguments = True
            self._add(OF_ARGUMENTS, task_call[1])

    def of_outcome(self, name: str, value: Any) -> Any:
        """Return the value of a checkpoint, with its sets as the task has first seen them."""
        if value is None or type(value) in (str, int, bool):
            return value
        fact = SETS + digest_of(name)
        if (stored := self._table.stored.get(fact)) is not None:
            return with_orders(value, stored.value)
        self._add(fact, value)
        return value

    def _add(self, fact: str, value: Any) -> None:
        if fact in self._table.stored or not (orders := orders_in(value)):
            return
        if self._items + _size(orders) <= _MAX_ITEMS:
            self._items += _size(orders)
            self._table.add_value_fact(fact, orders)


def _size(orders: Orders) -> int:
    return max(sum(len(path) + len(order) for path, order in orders.items()), _MIN_ITEMS)
