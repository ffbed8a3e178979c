"""A node reports a disk whose syncs keep taking seconds, and no other."""

import pytest

from timeball.cluster.health.stalls import SlowDiskMonitor


@pytest.mark.parametrize(
    ("syncs_s", "pause_s", "longest"),
    [
        ([3, 3, 3], 0, "3.0 s"),
        ([1, 0.001, 4.5, 0.001, 2], 10, "4.5 s"),
        ([30, 0.001, 0.001], 0, None),
        ([0.5] * 100, 0, None),
        ([3] * 10, 600, None),
        ([3, 3, 3, *[0.001] * 60], 1, None),
    ],
    ids=["always", "often", "once", "within the limits", "seldom", "no longer"],
)
def test_only_repeated_slow_syncs_are_a_problem(syncs_s, pause_s, longest):
    now_s = 0.0
    monitor = SlowDiskMonitor(lambda: now_s)
    for took_s in syncs_s:
        now_s += pause_s + took_s
        monitor.synced(took_s)
    found = [(kind, f"up to {longest}" in text) for kind, _, text in monitor.problems()]
    assert found == ([("disk_slow", True)] if longest else [])
