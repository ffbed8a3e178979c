"""An error about a time zone suggests the right one, or none."""

import re
import zoneinfo

import pytest

from timeball.client import App, InvalidRequest
from timeball.client.definitions.cron_dialects import canonical_zone
from timeball.cluster.schedule.zones import zone_names

MEANT = {
    **dict.fromkeys(["PST", "IST", "CST", "BST", "CEST", "US/PST", "Asia/Mumbai", "Asia/Beijing"]),
    **dict.fromkeys(["America/San_Francisco", "America/San_Diego", "America/Portland"]),
    **dict.fromkeys(["Berlin", "Europe/Berln", "Europa/Berlin"], "Europe/Berlin"),
    "America/New_Yrok": "America/New_York",
}


def suggested(error):
    return next(iter(re.findall(r"did you mean '(.+?)'", str(error.value))), None)


@pytest.mark.parametrize(("name", "meant"), [*MEANT.items(), ("europe/berlin", "Europe/Berlin")])
def test_app_suggests_only_the_zone_that_was_meant(name, meant):
    with pytest.raises(ValueError, match="time_zone takes a name") as error:
        App("shop", time_zone=name)
    assert suggested(error) == meant


@pytest.mark.parametrize(("name", "meant"), MEANT.items())
def test_schedule_suggests_only_the_zone_that_was_meant(name, meant):
    with pytest.raises(InvalidRequest) as error:
        canonical_zone(name, "time_zone", zone_names())
    assert suggested(error) == meant


def test_client_knows_every_zone_of_the_nodes_on_a_system_that_has_none():
    zoneinfo.reset_tzpath([])
    try:
        assert {zoneinfo.ZoneInfo.no_cache(name).key for name in zone_names()} == zone_names()
    finally:
        zoneinfo.reset_tzpath()
