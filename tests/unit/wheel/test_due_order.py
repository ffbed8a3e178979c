"""The entries that were removed do not pile up for one later look."""

from timeball.wheel.due_order import DueEntry, DueOrder


def test_entries_that_leave_from_the_front_of_the_heap_are_dropped_at_once():
    order = DueOrder()
    late, *entries = [DueEntry(due_ms, 0, 0, None, order) for due_ms in (1_000, *range(1_000))]
    for entry in (late, *entries):
        order.add(entry)
    for entry in entries[:400]:
        entry.make_stale()
        order.note_stale()
    assert len(order._heap) == 600
    assert order.first() is entries[400]
