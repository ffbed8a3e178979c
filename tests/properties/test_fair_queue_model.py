"""The ready queue against the plain model of its order, with many keys, tasks and claims."""

from collections import Counter
from random import Random

import pytest

from support.fair_order import Due, FairOrder
from timeball.wheel.fair_queue import FairQueue, TurnClock

TAGS = ((), (), (), ("a",), ("b",), ("a", "b"))


def push(queue, job):
    needs = job.requires, job.task
    queue.push(job, needs, job.key, job.is_keyless, job.priority, job.due_ms, job.sequence)


def draw_claims(rng, tasks):
    """Sometimes more kinds of claims than the queue keeps views for."""
    claims = []
    for _ in range(rng.choice([1, 2, 3, 12])):
        named = frozenset(rng.sample(tasks, rng.randint(1, len(tasks))))
        claims.append((frozenset(rng.choice(TAGS)), rng.choice([None, named, named])))
    return claims


@pytest.mark.parametrize("seed", range(60))
def test_claims_get_the_jobs_that_the_model_names(seed):
    rng = Random(seed)
    queue, model = FairQueue(TurnClock()), FairOrder()
    keys = [f"customer-{n}" for n in range(rng.choice([1, 3, 40]))]
    tasks = ["", *(f"task-{n}" for n in range(rng.choice([1, 3, 8])))]
    priorities = rng.choice([[5], [5, 5, 5, 9, 0]])
    claims = draw_claims(rng, tasks)
    keyless_part = rng.choice([0, 0.3, 0.9])
    taken, now_ms, sequence = [], 1_000, 0
    for _ in range(400):
        action = rng.random()
        if action < 0.35:
            now_ms += rng.choice([0, 1])
            is_keyless = rng.random() < keyless_part
            key = rng.choice(["", "", "limit"] if is_keyless else keys)
            for _ in range(rng.choice([1, 1, 3, 12])):
                sequence += 1
                needs = {"task": rng.choice(tasks), "requires": rng.choice(TAGS)}
                due_ms = now_ms - rng.choice([0, 0, 0, 50])
                job = Due(due_ms, sequence, key, is_keyless, rng.choice(priorities), **needs)
                push(queue, job)
                model.push(job)
        elif action < 0.42 and taken:
            job = taken.pop(rng.randrange(len(taken)))
            push(queue, job)
            model.push(job)
        elif action < 0.5 and model.jobs:
            job = rng.choice(model.jobs)
            assert (queue.discard(job), queue.discard(job)) == (True, False)
            model.remove(job)
        else:
            offered, named = rng.choice(claims)
            count = sum(job.fits(offered, named) for job in model.jobs)
            assert (queue.count(offered, named), queue.has(offered, named)) == (count, count > 0)
            limit = rng.choice([1, 1, 2, 7])
            expected = [model.take(offered, named) for _ in range(min(limit, count))]
            assert queue.take(limit, offered, named) == expected
            taken += expected
        assert dict(queue.by_needs()) == Counter((job.requires, job.task) for job in model.jobs)
        assert queue.oldest_due_ms() == min((job.due_ms for job in model.jobs), default=None)
    rest = [model.take("ab") for _ in range(len(model.jobs))]
    assert queue.take(len(rest) + 1, frozenset("ab")) == rest
    assert not queue
