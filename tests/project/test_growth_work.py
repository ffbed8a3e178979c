"""Work grows linearly with what users can multiply; work per loop iteration does not grow.

Work is counted in executed lines (see `count_work.py`), so a busy machine changes nothing.
"""

import json
import subprocess
import sys
from pathlib import Path

from timeball.bench.growth.dimensions import DIMENSIONS


def count_work(counts, *workloads):
    program = [sys.executable, str(Path(__file__).with_name("count_work.py")), counts, *workloads]
    done = subprocess.run(program, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def grew_more_than(factor, work, measure):
    ratios = {name: large[measure] / small[measure] for name, (small, large) in work.items()}
    return {name: ratio for name, ratio in ratios.items() if ratio > factor}


def test_work_grows_linearly_with_each_user_controlled_dimension():
    work = count_work("80,800", *DIMENSIONS, "one-worker-for-all-sets", "cancelled-backfill")
    assert not grew_more_than(11.5, work, "total")


def test_work_per_loop_iteration_does_not_grow_with_queues_or_keys():
    workloads = ("scrape", "list", "digest", "take-over", "due-together", "held-back-keys")
    work = count_work("1000,2500", *workloads)
    assert not grew_more_than(1.3, work, "longest_iteration")


def test_work_of_a_run_does_not_grow_with_the_backfilled_runs_that_wait():
    work = count_work("300,3000", "long-backfill", "long-backfill-at-once")
    assert not grew_more_than(1.1, work, "total")
