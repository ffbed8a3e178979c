"""The slots of a queue, in orders of events that threads cause too rarely for a worker's tests."""

import asyncio
from unittest.mock import Mock

from msgspec.structs import replace

from timeball.client.handlers.context import WorkerAccess
from timeball.client.messages import Delivery
from timeball.client.worker.lease import Lease
from timeball.client.worker.slots import SlotEnvironment, Slots


def lease(token, task=""):
    delivery = Delivery(f"{token}-1", str(token), "default", 1, 1, 1, 5, token, 10_000, 0, "", None)
    return Lease(replace(delivery, task=task), "default", 0, 0, False)


def slots_of(concurrency, weights=None):
    access = WorkerAccess._make(Mock() for _ in WorkerAccess._fields)
    environment = SlotEnvironment(Mock(), Mock(), lambda: 0, access, lambda _: None, None)
    slots = Slots(concurrency, None, lambda _: None, environment)
    slots.weights = weights
    return slots


async def test_a_handler_that_gives_up_its_slot_as_its_thread_goes_on_adds_no_slot():
    slots, first, second = slots_of(1), lease(1), lease(2)
    slots.add([first, second])
    assert slots.take_successor(0.0, first) is second  # in the thread
    slots.give_up_slot(first)  # in the loop, which has not heard of that yet
    slots.leave(first, None)
    slots.finish(second, None)
    slots.add([lease(3), lease(4)])
    assert len(slots.running) == slots.busy == 1


async def test_a_thread_takes_no_successor_that_may_be_heavier():
    slots, light = slots_of(2, {"heavy": 2}), lease(1)
    slots.add([light, lease(2), lease(3, "heavy")])
    assert slots.take_successor(0.0, light) is None


async def test_a_heavy_handler_regains_its_slots_only_when_all_are_free():
    slots, heavy, light = slots_of(3, {"heavy": 3}), lease(9, "heavy"), [*map(lease, range(4))]
    slots.add([heavy, *light])
    slots.give_up_slot(heavy)
    regained = slots.regain_slot(heavy)
    for one in light[:3]:
        await asyncio.sleep(0.01)
        assert not regained.done()
        slots.finish(one, None)
    await regained
    assert list(slots.running) == [heavy]
