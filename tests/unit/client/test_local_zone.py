"""The time zone of a machine without /etc/localtime, such as Windows."""

import time

import pytest

from timeball.client.runtime.local_zone import local_time_zone


@pytest.mark.parametrize(("offset_s", "zone"), [(0, "UTC"), (-3_600, None)])
def test_zone_without_a_file_is_utc_only_if_the_clock_shows_that(monkeypatch, offset_s, zone):
    monkeypatch.setenv("TZ", "/no/such/localtime")
    monkeypatch.setattr(time, "timezone", offset_s)
    monkeypatch.setattr(time, "altzone", offset_s)
    assert local_time_zone() == zone
