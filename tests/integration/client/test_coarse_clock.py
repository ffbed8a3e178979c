"""Nothing is early in a worker whose monotonic clock ticks every 15.6 ms, as on Windows."""

import asyncio
import time

import pytest

from support import due_times
from support.api_keys import TESTER
from support.due_times import TICK_S


@pytest.fixture
def coarse_clock(monkeypatch):
    precise = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: precise() // TICK_S * TICK_S)
    due_times.declare_coarse_clock(monkeypatch)


@pytest.mark.parametrize("measure", due_times.MEASURES)
def test_nothing_is_early_on_a_coarse_clock(shared_cluster, coarse_clock, measure):
    lags_ms = asyncio.run(measure(TESTER.client(shared_cluster.urls)))
    assert [lag_ms for lag_ms in lags_ms if lag_ms < 0] == []
