"""Reported percentiles, buckets and gaps are never better than the observations."""

from array import array
from pathlib import Path
from types import SimpleNamespace

import msgspec
from hdrh.histogram import HdrHistogram

from timeball.bench.harness.machine import measure_speed, read_processors
from timeball.bench.harness.probes import (
    LONGEST_STALL,
    LOOP_STALL,
    SNAPSHOT_S,
    SNAPSHOTS,
    Buckets,
    Usage,
    read_usage,
)
from timeball.bench.load.driver import Kill, Moment
from timeball.bench.load.hdr import DIGITS, MAX_US
from timeball.bench.load.results import (
    Lags,
    cpu_per_execution,
    failover_figures,
    snapshot_figures,
    stall_figures,
    violations,
)
from timeball.bench.load.wheel_benchmark import compare_wheels


def test_percentiles_match_a_known_distribution() -> None:
    lags = Lags(range(1, 100_001))
    figures = lags.summary("p50", "p90", "p99", "p999", "max")
    assert figures == {"p50": 50.0, "p90": 90.0, "p99": 99.0, "p999": 99.9, "max": 100.0}
    assert lags.count == 100_000


def test_no_percentile_exceeds_the_maximum() -> None:
    lags = Lags([4_432_001])
    assert lags.at_ms(99) == lags.max_ms == 4_432.001


def test_percentiles_of_no_values_are_all_zero() -> None:
    assert Lags().summary("p50", "max") == {"p50": 0.0, "max": 0.0}


def test_encoded_histogram_can_be_decoded_and_merged() -> None:
    merged = HdrHistogram(1, MAX_US, DIGITS)
    for lags in (Lags([1_000] * 3), Lags([2_000])):
        merged.decode_and_add(lags.encoded())
    assert merged.get_total_count() == 4


def test_encoded_histogram_has_the_counters_of_the_reference_library() -> None:
    values = [0, 2, 2_047, 2_048, 2_049, *[4_096] * 300, *(3**n for n in range(21)), MAX_US]
    expected = HdrHistogram(1, MAX_US, DIGITS)
    for value in values:
        expected.record_value(value)
    assert HdrHistogram.decode(Lags(values).encoded()).equals(expected)
    assert HdrHistogram.decode(Lags().encoded()).get_total_count() == 0


def scraped(*counts: float) -> dict[str, float]:
    return dict(
        zip(("lag_bucket{0.001}", "lag_bucket{0.003}", "lag_bucket{+Inf}"), counts, strict=True)
    )


def test_histogram_buckets_count_observations_between_two_scrapes() -> None:
    found = Buckets("lag", scraped(100, 100, 100), scraped(150, 200, 200))
    assert found.count == 100
    assert found.bound_ms(50) == 1.0
    assert found.bound_ms(51) == 3.0
    assert found.bound_ms(100) == 3.0
    assert found.interpolated_ms(50) == 1.0
    assert found.interpolated_ms(75) == 2.0


def test_percentile_beyond_the_last_bucket_is_unknown() -> None:
    found = Buckets("lag", {}, scraped(0, 0, 5))
    assert found.bound_ms(50) is None
    assert found.interpolated_ms(50) is None


def test_histogram_without_observations_has_no_percentile() -> None:
    assert Buckets("lag", scraped(7, 7, 7), scraped(7, 7, 7)).bound_ms(99) is None
    assert Buckets("other", scraped(1, 1, 1), scraped(7, 7, 7)).interpolated_ms(99) is None


def test_reported_maximum_is_exact_when_the_hint_fits_the_highest_bucket() -> None:
    found = Buckets("lag", scraped(0, 0, 0), scraped(5, 9, 9))
    assert found.highest_ms(2.5) == 2.5
    assert found.highest_ms(3.0) == 3.0
    assert found.highest_ms(1.0) == 3.0  # it lies in a lower bucket: not of this window
    assert found.highest_ms(60.0) == 3.0  # from before the window
    assert Buckets("lag", {}, scraped(5, 5, 5)).highest_ms(0.25) == 0.25
    assert Buckets("lag", {}, scraped(0, 0, 5)).highest_ms(70.0) == 70.0
    assert Buckets("lag", scraped(5, 5, 5), scraped(5, 5, 5)).highest_ms(0.25) is None


def test_histogram_counts_the_observations_above_a_bound() -> None:
    found = Buckets("lag", scraped(1, 2, 3), scraped(11, 14, 20))
    assert (found.above(0.001), found.above(0.003)) == (7, 5)


class Seen(msgspec.Struct):
    """The observations from which the node figures are computed."""

    leader: str | None
    metrics_before: dict[str, dict[str, float]]
    metrics_after: dict[str, dict[str, float]]
    kills: list[Kill] = []


def stalls(low: int, high: int, longest_s: float, snapshots: int = 0) -> dict[str, float]:
    return {
        f"{LOOP_STALL}_bucket{{0.01}}": low,
        f"{LOOP_STALL}_bucket{{0.02}}": low,
        f"{LOOP_STALL}_bucket{{0.05}}": low + high,
        f"{LOOP_STALL}_bucket{{+Inf}}": low + high,
        LONGEST_STALL: longest_s,
        SNAPSHOTS: snapshots,
        SNAPSHOT_S: 1.5,
    }


def test_loop_stalls_are_reported_per_node_for_the_measured_window() -> None:
    before = {name: stalls(100, 3, 0.045) for name in ("a", "b", "c")}
    after = {
        "a": stalls(200, 3, 0.045),
        "b": stalls(200, 5, 0.03),
        "c": stalls(200, 4, 0.045),
    }
    figures = stall_figures(Seen("a", before, after))
    assert figures["by_node"] == {"a": 10.0, "b": 30.0, "c": 45.0}
    assert (figures["max"], figures["node"], figures["role"], figures["over_20_ms"]) == (
        *(45.0, "c", "follower"),
        3,
    )
    figures = stall_figures(Seen("c", before, after))
    assert figures["role"] == "leader"
    figures = stall_figures(Seen(None, before, after))
    assert (figures["node"], figures["role"]) == ("c", None)


def test_restarted_or_unreachable_node_reports_no_stalls() -> None:
    before = {"a": stalls(9, 9, 0.045), "b": stalls(5, 0, 0.0), "c": {}}
    after = {"a": stalls(1, 0, 0.0), "b": stalls(9, 0, 0.004), "c": stalls(1, 1, 0.05)}
    figures = stall_figures(Seen("b", before, after, [Kill("a", 0, 1.0)]))
    assert figures["by_node"] == {"b": 4.0}
    nothing = stall_figures(Seen(None, {"a": {}}, {"a": {}}))
    assert (nothing["max"], nothing["over_20_ms"]) == (None, None)


def test_cpu_time_of_the_cluster_includes_its_killed_processes() -> None:
    def moment(**cpu_s: float) -> Moment:
        return Moment({name: Usage(each, 50) for name, each in cpu_s.items()}, {}, None, {})

    observed = SimpleNamespace(
        window_ms=(0, 10),
        began=moment(a=5, b=5, c=5),
        ended=moment(a=1, c=8),  # a has restarted, and b is still down
        leader=None,
        kills=[Kill("a", 3_000, 1.0, 7), Kill("b", 9_000, 1.0, 8), Kill("c", 11_000, 1.0, 9)],
    )
    assert cpu_per_execution(observed, 100_000)["cluster"] == 90


def test_bench_counts_the_snapshots_of_all_nodes() -> None:
    before = {name: stalls(0, 0, 0.0, snapshots=2) for name in ("a", "b", "c")}
    before["a"][SNAPSHOT_S] = 9.0  # it took one before
    after = {
        **before,
        "b": stalls(0, 0, 0.0, snapshots=3),
        "c": {**stalls(0, 0, 0.0, snapshots=3), SNAPSHOT_S: 2.5},
    }
    assert snapshot_figures(Seen("a", before, after)) == {"taken": 2, "seconds_max": 2.5}
    assert snapshot_figures(Seen("a", before, before)) == {"taken": 0, "seconds_max": None}


def test_failover_gap_is_the_longest_delivery_pause_around_a_kill() -> None:
    arrivals = array("Q", [0, 10_000, 20_000, 720_000, 730_000, 20_000_000, 40_000_000])
    figures = failover_figures([Kill("a", 15_000, 1.5)], arrivals)
    assert figures["gaps_ms"] == [19_270.0]  # it began within ten seconds of the kill
    figures = failover_figures([Kill("a", 15_000, 1.5)], arrivals[:5])
    assert figures["gap_ms"] == {"min": 700.0, "median": 700.0, "max": 700.0}
    assert failover_figures([Kill("a", 50_000_000, 1.5)], arrivals)["gap_ms"] is None


def test_early_lost_or_duplicated_executions_fail_a_benchmark() -> None:
    clean = {"early": 0, "lost": 0, "double_accepted": 0, "duplicates": 0, "redelivered": 3}
    assert violations(clean) == []
    for name in ("early", "lost", "double_accepted", "duplicates"):
        assert violations({**clean, name: 1}) == [name]


def test_exited_process_reports_no_resource_usage() -> None:
    assert read_usage(2**22 + 1) is None


def test_wheel_heap_and_list_fire_the_same_timers_in_the_same_order() -> None:
    figures = compare_wheels([1_000, 3_000], lambda *_: None)
    assert figures["agree"] is True
    assert set(figures["ns_per_operation"]["3000"]) == {"wheel", "heapq", "sorted_list"}


def test_machine_speed_probe_returns_a_result_and_leaves_no_files(tmp_path: Path) -> None:
    speed = measure_speed(tmp_path)
    assert speed["loop_ns"] > 0
    assert 0 < speed["fdatasync_ms"]["p50"] <= speed["fdatasync_ms"]["max"]
    assert not list(tmp_path.iterdir())
    assert read_processors().busy_s > 0
