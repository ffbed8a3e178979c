"""Metric families: gauges and counters from values, and a cheap histogram for the hot path.

`make format` writes the help texts into docs/reference/metrics.md.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any, cast

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

_BUFFERED = 512

Samples = float | Mapping[Any, float]
"""One value, or values by their label. With several labels, each key is a tuple."""
Labels = str | tuple[str, ...]

# The end of a help text says how to combine nodes. Without one, a metric describes its own node.
REPLICATED = " (replicated; max over nodes)"
LEADER = " (measured by the leader; sum over nodes)"


def gauge(name: str, text: str, samples: Samples, labels: Labels = ()) -> Metric:
    """Return the gauge `timeball_{name}`."""
    return _family(kind=GaugeMetricFamily, name=name, text=text, samples=samples, labels=labels)


def counter(name: str, text: str, samples: Samples, labels: Labels = ()) -> Metric:
    """Return the counter `timeball_{name}_total`."""
    return _family(kind=CounterMetricFamily, name=name, text=text, samples=samples, labels=labels)


def replicated(families: Iterable[Metric]) -> Iterator[Metric]:
    """Mark families as equal on all nodes."""
    for family in families:
        family.documentation += REPLICATED
        yield family


def _family(kind: Any, name: str, text: str, samples: Samples, labels: Labels) -> Metric:
    family = kind(f"timeball_{name}", text, labels=_as_strings(labels))
    for key, value in samples.items() if isinstance(samples, Mapping) else [((), samples)]:
        family.add_metric(_as_strings(key), value)
    return cast(Metric, family)


def _as_strings(key: object) -> list[str]:
    return [str(part) for part in (key if isinstance(key, tuple) else (key,))]


# This has no `describe`, so the node's registry reads nothing from it before a scrape.
class Families(Collector):
    """Collects the families that `read` yields."""

    def __init__(self, read: Callable[[], Iterable[Metric]]) -> None:
        self._read = read

    def collect(self) -> Iterable[Metric]:
        return self._read()


class BatchHistogram(Collector):
    """Records milliseconds, and exports buckets in seconds. Upper bounds are inclusive.

    It can record many equal values in one call. An observation in prometheus_client takes several
    microseconds, a large share of an execution's total cost. Here it takes one binary search. The
    exported format is the same.
    """

    def __init__(self, name: str, text: str, bounds_s: Sequence[float]) -> None:
        """`bounds_s` must be ascending. The +Inf bucket is added."""
        assert list(bounds_s) == sorted(bounds_s)
        self._name = name
        self._text = text
        # prometheus_client writes 1 as "1.0". A label that differs would be another series.
        self._labels = [str(float(bound)) for bound in bounds_s] + ["+Inf"]
        self._bounds_ms = [bound * 1000 for bound in bounds_s]
        self._counts = [0] * len(self._labels)
        self._sum_ms = 0.0
        self._buffer: list[int] = []

    def observe_ms(self, value_ms: float, count: int = 1) -> None:
        """Count one value, or `count` that are equal."""
        self._counts[bisect_left(self._bounds_ms, value_ms)] += count
        self._sum_ms += value_ms * count

    def observe_all_ms(self, values_ms: list[int]) -> None:
        """Count many values. They are buffered and sorted, so none runs any Python code."""
        self._buffer += values_ms
        if len(self._buffer) >= _BUFFERED:
            self._flush()

    def totals(self) -> tuple[int, float]:
        """Return the number of values, and their sum in milliseconds."""
        self._flush()
        return sum(self._counts), self._sum_ms

    def lines(self, labels: str) -> Iterator[str]:
        """Yield the samples in the text format; `labels` is one or more escaped `name="value"`."""
        self._flush()
        for bound, count in zip(self._labels, accumulate(self._counts), strict=True):
            yield f'{self._name}_bucket{{le="{bound}",{labels}}} {count}\n'
        yield f"{self._name}_count{{{labels}}} {sum(self._counts)}\n"
        yield f"{self._name}_sum{{{labels}}} {self._sum_ms / 1000}\n"

    def _flush(self) -> None:
        values_ms = sorted(self._buffer)
        self._buffer = []
        self._sum_ms += sum(values_ms)
        counted = 0
        for bucket, bound_ms in enumerate(self._bounds_ms):
            within = bisect_right(values_ms, bound_ms, counted)
            self._counts[bucket] += within - counted
            counted = within
        self._counts[-1] += len(values_ms) - counted

    # The registry calls this at registration, to check names without collecting.
    def describe(self) -> Iterable[Metric]:
        return [HistogramMetricFamily(self._name, self._text)]

    def collect(self) -> Iterator[Metric]:
        self._flush()
        buckets = list(zip(self._labels, map(float, accumulate(self._counts)), strict=True))
        yield HistogramMetricFamily(
            self._name, self._text, buckets=buckets, sum_value=self._sum_ms / 1000
        )
