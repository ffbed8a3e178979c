"""The preview of a schedule's edit has the times that the job gets from that edit."""

from itertools import product

import pytest

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
SCHEDULES = [
    {"type": "cron", "expression": "0 3 * * *", "time_zone": "Europe/Berlin"},
    {"type": "cron", "expression": "0 * * * *", "max_runs": 8},
    {"type": "every", "interval_ms": 2 * HOUR_MS},
    {"type": "interval", "interval_ms": 5 * HOUR_MS, "immediately": True},
    {"type": "interval", "interval_ms": 14 * DAY_MS, "time_zone": "Asia/Tokyo"},
    {"type": "interval", "months": 1, "immediately": True},
    {"type": "interval", "interval_ms": 9 * HOUR_MS, "after_end": True, "overlap": "skip"},
    {"type": "interval", "interval_ms": 7 * HOUR_MS, "after_end": True, "overlap": "skip"},
]


@pytest.mark.parametrize("skips", [0, 2])
async def test_the_preview_of_an_edit_has_the_times_that_are_stored(api, skips) -> None:
    for old, new in product(SCHEDULES, repeat=2):
        job = await api.create(old)
        api.pass_ms(6 * HOUR_MS + 1_234)
        for _ in range(skips):
            assert (await api.request("POST", f"/v1/jobs/{job}/skip")).status == 200
            api.pass_ms(0)
        body = {"schedule": new, "job_id": job}
        preview = (await api.request("POST", "/v1/schedules/preview", body)).body
        assert (await api.request("PATCH", f"/v1/jobs/{job}", {"schedule": new})).status == 200
        api.pass_ms(0)
        stored = (await api.request("GET", f"/v1/jobs/{job}")).body
        times = [fire["nominal_at"] for fire in preview["fires"] if not fire["excluded"]]
        assert times == stored["next_fires"], (old, new)
        await api.request("POST", f"/v1/jobs/{job}/cancel", {})


async def test_the_preview_of_an_edit_needs_a_recurring_job(api) -> None:
    once = await api.create({"type": "after", "delay_ms": DAY_MS})
    for fields, status in (({}, 404), ({"after": "2040-01-01T00:00:00Z"}, 400)):
        body = {"schedule": SCHEDULES[0], "job_id": once, **fields}
        assert (await api.request("POST", "/v1/schedules/preview", body)).status == status
