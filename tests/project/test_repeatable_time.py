"""In this suite, virtual time depends neither on the date nor on the host's uptime."""

import asyncio
import time
from datetime import timedelta

from timeball.client import App, Retry
from timeball.testing import RecordingCluster, VirtualCluster


def test_retries_are_due_at_the_same_times_in_every_run():
    app = App("shop")
    times = []

    @app.task(name="fail", retry=Retry(max_attempts=3, initial_delay=timedelta(minutes=1)))
    def fail() -> None:
        times.append(cluster.now - began)
        raise ConnectionError

    for _ in range(2):
        with RecordingCluster(app, raise_errors=False) as cluster:
            began = cluster.now
            fail.enqueue()
            cluster.run_until_idle()
    assert len(times) == 6
    assert times[:3] == times[3:]


def test_the_loops_clock_is_the_same_after_any_uptime():
    class LaterLoop(asyncio.SelectorEventLoop):
        def time(self):
            return time.monotonic() + 1e6

    async def read_clock():
        async with VirtualCluster():
            return asyncio.get_running_loop().time()

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        first = runner.run(read_clock())
    with asyncio.Runner(loop_factory=LaterLoop) as runner:
        assert runner.run(read_clock()) == first


async def test_a_timer_from_before_the_cluster_keeps_its_delay():
    async with asyncio.timeout(600) as limit, VirtualCluster():
        assert 0 < limit.when() - asyncio.get_running_loop().time() <= 600
