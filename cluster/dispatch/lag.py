"""Groups lag samples by value, so that metrics are updated once per distinct lag."""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Iterator


def count_by_lag(lags_ms: list[int]) -> Iterator[tuple[int, int]]:
    """Yield (lag, count) for each distinct lag. A batch has few distinct values."""
    lag_ms = count = 0
    for each_ms in sorted(lags_ms):  # partitions take turns, so equal ones need not be neighbours
        if each_ms != lag_ms:
            if count:
                yield lag_ms, count
            lag_ms, count = each_ms, 0
        count += 1
    if count:
        yield lag_ms, count
