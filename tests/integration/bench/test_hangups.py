"""A tiny `timeball bench hangups` leaves nothing behind. No speed is asserted."""

import json

import pytest
from click.testing import CliRunner

from timeball.bench import hangups
from timeball.bench.cli import bench


@pytest.mark.real_commands
def test_pollers_that_disconnect_every_second_leave_no_leases_or_waiters(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hangups, "AFTER_S", 3.0)  # a lease that is not released lasts ten minutes
    result = CliRunner().invoke(bench, "hangups --pollers 60 --seconds 3 --jobs 60")
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    assert report["violations"] == []
    assert sum(report["hung_up"].values()) == report["pollers"] * report["waves"] == 180
    assert report["given_back"] > 0
    assert report["completed"] == report["created"] > 0
    assert sorted(report["rss_mb"]) == ["a", "b", "c"]
