"""The registry's groups of equal workers, against a scan of all entries."""

import random

import pytest

from timeball.cluster.dispatch import worker_registry
from timeball.cluster.dispatch.claims.roster import Profile
from timeball.cluster.dispatch.worker_registry import LISTED_MS, UNKNOWN, WorkerRegistry

PROFILES = [Profile(), *(Profile(frozenset({name})) for name in "abc")]


def kinds(profiles):
    return {"unknown" if one is UNKNOWN else one for one in profiles}


@pytest.mark.parametrize("seed", range(10))
def test_groups_agree_with_the_current_entries(seed):
    rng, now_ms = random.Random(seed), [0]
    registry = WorkerRegistry(lambda: now_ms[0])
    for _ in range(1_000):
        now_ms[0] += rng.choice([0, 1, 500, 3_000])
        worker, queue = f"w{rng.randrange(12)}", rng.choice("pq")
        entry = rng.choice([registry.heard, registry.claimed])(
            worker, queue, rng.choice([0, 9_000])
        )
        if rng.random() < 0.3:
            registry.set_profile(entry, rng.choice(PROFILES))
        elif rng.random() < 0.2:
            registry.remove(entry)
        queue, quiet = rng.choice("pq"), {f"w{rng.randrange(12)}" for _ in range(3)}
        current = registry.of_queue(queue)
        assert kinds(registry.profiles(queue)) == kinds(one.profile for one in current)
        if rng.random() < 0.2:
            found = [one.profile for one in registry.one_per_profile(queue, quiet)]
            expected = kinds(one.profile for one in current if one.worker not in quiet)
            assert (kinds(found), len(found)) == (expected, len(expected))


def test_group_is_represented_by_its_latest_claim():
    now_ms = [0]
    registry = WorkerRegistry(lambda: now_ms[0])
    for worker in "abcb":
        now_ms[0] += 1
        registry.set_profile(registry.claimed(worker, "q", 0), PROFILES[1])
    now_ms[0] += 1
    registry.set_profile(registry.heard("d", "q", 0), PROFILES[1])
    assert [one.worker for one in registry.one_per_profile("q")] == ["b"]
    assert [one.worker for one in registry.one_per_profile("q", {"b"})] == ["c"]
    now_ms[0] += LISTED_MS - 1
    assert [one.worker for one in registry.one_per_profile("q")] == ["d"]


@pytest.mark.parametrize("differs_in", ["tasks", "own_queues"])
def test_registry_is_bounded_if_every_worker_differs(monkeypatch, differs_in):
    monkeypatch.setattr(worker_registry, "CAPACITY", 1_000)
    registry, tasks = WorkerRegistry(lambda: 0), frozenset(map(str, range(80)))
    for number in range(100):
        entry = registry.heard(f"w{number}", "q", 0)
        if differs_in == "tasks":
            tasks = frozenset(f"{number}.{task}" for task in range(80))
        else:
            registry.set_own_queues(entry, dict.fromkeys(tasks, f"q{number}"))
        registry.set_profile(entry, Profile(tasks))
    assert registry.names() == [f"w{number}" for number in range(90, 100)]
