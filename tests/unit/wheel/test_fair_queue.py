"""The examples of the ready queue's rule, and what a turn costs with many tasks."""

import pytest

from timeball.wheel.fair_queue import FairQueue, TurnClock


def names(letter, first, last):
    return " ".join(f"{letter}{number}" for number in range(first, last + 1))


@pytest.mark.parametrize(
    ("pushed", "taken"),
    [
        ("a1 a2 a3 b1", "a1 b1 a2 a3"),
        ("a1 p1 b1 p2", "a1 p1 b1 p2"),
        ("a1 a2 b1 c1 p1 p2", "a1 p1 b1 p2 c1 a2"),
        (f"{names('p', 1, 99)} a1 b1", f"{names('p', 1, 16)} a1 p17 b1 {names('p', 18, 99)}"),
        (f"a1 a2 a3 {names('p', 1, 32)}", f"a1 {names('p', 1, 16)} a2 {names('p', 17, 32)} a3"),
    ],
)
def test_items_with_and_without_a_key_go_as_the_rule_says(pushed, taken):
    """The items `p` have no key."""
    queue = FairQueue(TurnClock())
    for sequence, item in enumerate(pushed.split()):
        key = item[0].replace("p", "")
        queue.push(item, ((), ""), key, not key, 5, 1_000, sequence)
    assert queue.take(1_000) == taken.split()


def test_key_with_items_of_500_tasks_has_one_turn_once_it_was_served():
    queue = FairQueue(TurnClock())
    tasks = frozenset(f"task-{number}" for number in range(500))
    for sequence, (key, task) in enumerate((key, task) for key in "ab" for task in sorted(tasks)):
        queue.push(sequence, ((), task), key, False, 5, 1_000, sequence)
    assert queue.take(4, tasks=tasks) == [0, 500, 1, 501]
    assert queue.take(2, tasks=tasks | {"new"}) == [2, 502]
    (rotation,) = queue._rotations.values()
    assert (set(rotation._sole), rotation._spread) == ({"a", "b"}, {})
