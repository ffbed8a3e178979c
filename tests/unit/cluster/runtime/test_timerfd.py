"""The timerfd wrapper, against the real kernel."""

import asyncio
import time
from contextlib import closing

import pytest

from timeball._system.clocks import TimerFd


async def test_timerfd_fires_from_its_deadline_until_it_is_reset():
    fired: asyncio.Queue[int] = asyncio.Queue()
    with closing(TimerFd(lambda: fired.put_nowait(time.monotonic_ns()))) as timer:
        at_ns = time.monotonic_ns() + 2_000_000
        timer.set(at_ns)
        assert at_ns <= await fired.get() <= await fired.get()
        timer.set(0)
        await asyncio.sleep(0)  # the loop may have seen it fire once more
        before = fired.qsize()
        for _ in range(5):
            await asyncio.sleep(0)
        assert fired.qsize() == before


async def test_timerfd_raises_os_error_for_an_invalid_time():
    with closing(TimerFd(pytest.fail)) as timer, pytest.raises(OSError, match="Invalid"):
        timer.set(-1)


async def test_closed_timerfd_does_not_affect_a_new_one():
    fired = asyncio.Event()
    former = TimerFd(pytest.fail)
    former.close()
    with closing(TimerFd(fired.set)) as timer:
        timer.set(1)
        former.set(0)
        former.close()
        assert await fired.wait()
