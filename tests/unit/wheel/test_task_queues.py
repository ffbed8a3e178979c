"""`TaskQueues` against a single `ReadyQueue` that holds only what a claim may take."""

from __future__ import annotations

from random import Random

import pytest

from timeball.wheel import NOTHING, ReadyQueue, ReadySets, TaskQueues


@pytest.mark.parametrize("tasks", [None, frozenset("abc"), frozenset("ab")])
@pytest.mark.parametrize("seed", range(8))
def test_per_task_queues_deliver_in_the_same_order_as_a_single_queue(seed, tasks):
    rng = Random(seed)
    queues, single = TaskQueues(4), ReadyQueue(4)
    for task in "cd":  # so that the order always comes from the merge
        queues.of(task).push(task, 3, 0, 10**9, 0)
    for item in range(600):
        task = rng.choice(["", "a", "b", "c"])
        place = rng.randrange(4), rng.choice([5, 5, 9]), rng.randrange(50), item
        queues.of(task).push(item, *place)
        if tasks is None or not task or task in tasks:
            single.push(item, *place)
        if rng.random() < 0.1:
            gone = rng.randrange(item + 1)
            assert queues.discard(gone, "a") >= single.discard(gone)
        if rng.random() < 0.2 and (limit := min(rng.randint(1, 6), len(single))):
            assert queues.head(tasks) == single.head()
            assert queues.take(limit, tasks) == single.take(limit)
    assert all(len(queue) for queue in queues.named.values())


def test_claims_for_one_task_do_not_starve_a_partition_of_another():
    queues = TaskQueues(4)
    for item in range(10):
        queues.of("x").push(("x", item), 0, 5, 0, item)
        queues.of("y").push(("first", item), 1, 5, 0, item)
        queues.of("y").push(("second", item), 2, 5, 0, item)
    taken = []
    for _ in range(4):
        queues.take(1, frozenset("x"))
        taken += queues.take(1, frozenset("y"))
    assert [name for name, _ in taken] == ["first", "second", "first", "second"]


def test_taking_one_task_from_a_tag_set_leaves_its_other_tasks():
    sets = ReadySets(4)
    sets.of(("gpu",), "a").push("a", 0, 5, 0, 1)
    sets.of(("gpu",), "b").push("b", 0, 9, 0, 2)
    gpu, a, b = frozenset({"gpu"}), frozenset("a"), frozenset("b")
    assert not sets.has(NOTHING, a)
    assert (sets.count(gpu, a), sets.by_task()) == (1, {"a": 1, "b": 1})
    assert sets.take(5, gpu, a) == ["a"]
    assert not sets.has(gpu, a)
    assert sets.take(5, gpu, b) == ["b"]
    assert not sets
