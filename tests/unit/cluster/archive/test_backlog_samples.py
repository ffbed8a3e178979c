"""Merged samples of the backlog give the same statistics as one sample a second."""

import random
from contextlib import closing

import pytest

from timeball.cluster.archive.backlog import BacklogSamples
from timeball.cluster.archive.queries import StatisticsQuery
from timeball.cluster.archive.storage import statistics
from timeball.cluster.archive.storage.database import open_for_writing


def record(db, rng):
    """Return the unwritten samples, and the backlog of each second in which the node ran."""
    samples, counting = BacklogSamples(max_gap_ms=10_000), statistics.Counting(db)
    second, model = 1_800_000_000, {}
    for _ in range(12):
        jobs, every = rng.randrange(3), rng.choice([1, 5])
        for _ in range(rng.choice([1, 2, 3, 40, 800])):
            counts = [("", jobs, 0, 0, 0), *[("mail", jobs, 0, 0, 0)] * bool(jobs)]
            samples.add(1_000 * second + 300, counts)
            counting.count([], samples.take(everything=rng.random() < 0.001))
            model |= dict.fromkeys(range(second, second + every), jobs)
            last, second = second, second + every
        if rng.random() < 0.2:  # the process is suspended
            model = {at: count for at, count in model.items() if at <= last}
            second += 100
    return samples.unwritten, {at: count for at, count in model.items() if at <= last}


@pytest.mark.parametrize("seed", range(5))
def test_each_bucket_has_its_highest_backlog_and_an_outage_has_none(seed):
    rng = random.Random(seed)
    with closing(open_for_writing(None)) as db:
        unwritten, model = record(db, rng)
        for step, queue in [(s, q) for s in (1, 1, 7, 60, 120, 600, 3600) for q in (None, "mail")]:
            first = rng.choice(list(model))
            end = min(first + 1_000 * step, max(model) + 2 * step)
            query = StatisticsQuery(
                from_ms=1_000 * first, before_ms=1_000 * end, step_ms=1_000 * step, queue=queue
            )
            for bucket in statistics.summarize(db, query, unwritten).series[0].buckets:
                seconds = range(bucket.start_ms // 1_000, bucket.start_ms // 1_000 + step)
                highest = max((model[at] for at in seconds if at in model), default=None)
                assert bucket.backlog == (highest or None if queue else highest), query
