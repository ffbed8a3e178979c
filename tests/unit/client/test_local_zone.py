"""The time zone of this machine, with and without /etc/localtime."""

import sys
import time

import pytest

from timeball.client.runtime.local_zone import local_time_zone


@pytest.mark.parametrize(("offset_s", "zone"), [(0, "UTC"), (-3_600, None)])
def test_zone_without_a_file_is_utc_only_if_the_clock_shows_that(monkeypatch, offset_s, zone):
    monkeypatch.setenv("TZ", "/no/such/localtime")
    monkeypatch.setattr(time, "timezone", offset_s)
    monkeypatch.setattr(time, "altzone", offset_s)
    assert local_time_zone() == zone


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no link to its zone")
@pytest.mark.parametrize(
    ("target", "zone"),
    [
        ("usr/share/zoneinfo/Europe/Berlin", "Europe/Berlin"),
        ("usr/share/zoneinfo/posix/Etc/UTC", "UTC"),
        ("usr/share/zoneinfo.default/Europe/Berlin", "Europe/Berlin"),
        ("var/db/timezone/tz/2026a.1.0/zoneinfo/Asia/Tokyo", "Asia/Tokyo"),
        ("etc/copy", None),
    ],
)
def test_zone_is_named_by_the_target_of_its_link(monkeypatch, tmp_path, target, zone):
    (tmp_path / target).parent.mkdir(parents=True)
    (tmp_path / target).touch()
    (tmp_path / "localtime").symlink_to(target)
    monkeypatch.setenv("TZ", str(tmp_path / "localtime"))
    assert local_time_zone() == zone
