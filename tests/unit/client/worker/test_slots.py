"""The slots of a queue, in orders of events that threads cause too rarely for a worker's tests."""

from unittest.mock import Mock

from timeball.client.handlers.context import WorkerAccess
from timeball.client.messages import Delivery
from timeball.client.worker.lease import Lease
from timeball.client.worker.slots import SlotEnvironment, Slots


def lease(token):
    delivery = Delivery(f"{token}-1", str(token), "default", 1, 1, 1, 5, token, 10_000, 0, "", None)
    return Lease(delivery, "default", 0, 0, False)


async def test_a_handler_that_gives_up_its_slot_as_its_thread_goes_on_adds_no_slot():
    access = WorkerAccess._make(Mock() for _ in WorkerAccess._fields)
    environment = SlotEnvironment(Mock(), Mock(), lambda: 0, access, lambda _: None, None)
    slots, first, second = Slots(1, None, lambda _: None, environment), lease(1), lease(2)
    slots.add([first, second])
    assert slots.take_successor(0.0, first) is second  # in the thread
    slots.give_up_slot(first)  # in the loop, which has not heard of that yet
    slots.leave(first, None)
    slots.finish(second, None)
    slots.add([lease(3), lease(4)])
    assert len(slots.running) == slots.busy == 1
