"""Time filters on lists, and pagination that neither repeats nor skips items."""

import pytest

from timeball.cluster.state import queries


async def pages(api, path: str, name: str) -> tuple[list[str], int]:
    """Return the items of all pages, and the number of pages."""
    shown: list[str] = []
    count, cursor = 0, ""
    while True:
        reply = await api.request("GET", f"{path}&cursor={cursor}" if cursor else path)
        assert reply.status == 200, reply
        shown += [one[name] for one in reply.body[path.split("/")[2].partition("?")[0]]]
        count += 1
        cursor = reply.body["cursor"]
        if cursor is None:
            return shown, count


@pytest.fixture
async def five(api, log) -> list[str]:
    """Jobs that are created, and due, one second apart."""
    made = []
    for _ in range(5):
        made.append(await api.create())
        log.pass_ms(1_000)
    return made


@pytest.mark.parametrize(
    ("after", "before", "wanted"),
    [
        (None, None, [4, 3, 2, 1, 0]),
        (0, 5_000, [4, 3, 2, 1, 0]),
        (1_000, 3_000, [2, 1]),
        (1_001, 3_001, [3, 2]),
        (None, 1_000, [0]),
        (4_000, None, [4]),
        (3_000, 1_000, []),
        (9_000, None, []),
    ],
)
@pytest.mark.parametrize("limit", [1, 100])
async def test_list_time_filters_include_the_start_and_exclude_the_end(
    api, log, five, after, before, wanted, limit
) -> None:
    begun = log.now_ms - 5_000
    for path, what in (("jobs", "created"), ("executions", "due")):
        query = f"/v1/{path}?limit={limit}"
        query += "" if after is None else f"&{what}_after={begun + after}"
        query += "" if before is None else f"&{what}_before={begun + before}"
        shown, _ = await pages(api, query, "job_id")
        assert shown == [five[place] for place in wanted], path


async def test_list_time_filters_accept_rfc_3339_and_reject_invalid_values(api, five) -> None:
    text = "2025-11-30T05:20:03Z"
    assert len((await pages(api, f"/v1/jobs?created_after={text}", "job_id"))[0]) == 2
    for query in ("jobs?created_after=soon", "jobs?created_before=-1", "jobs?due_after=1"):
        reply = await api.request("GET", f"/v1/{query}")
        assert (reply.status, reply.field) == (400, query.partition("?")[2].partition("=")[0])
    for query in ("executions?due_before=2025-11-30", "executions?created_after=1"):
        reply = await api.request("GET", f"/v1/{query}")
        assert (reply.status, reply.field) == (400, query.partition("?")[2].partition("=")[0])


async def test_executions_can_be_filtered_by_job_and_due_time_together(api, log) -> None:
    job = await api.create({"type": "every", "interval_ms": 1_000})
    for _ in range(4):
        api.pass_ms(1_000)
    begun = log.now_ms - 4_000
    query = f"/v1/executions?job={job}&due_after={begun + 1_000}&due_before={begun + 3_000}"
    reply = await api.request("GET", query)
    assert len(reply.body["executions"]) == 2


async def test_filtered_list_page_scans_a_bounded_number_and_returns_a_cursor(
    api, five, monkeypatch
) -> None:
    """Even if the filter matches nothing, or only the last record."""
    monkeypatch.setattr(queries, "MAX_SCANNED", 2)
    for path, what in (("jobs", "created"), ("executions", "due")):
        shown, count = await pages(api, f"/v1/{path}?{what}_before=2025-11-30T05:20:01Z", "job_id")
        assert (shown, count) == ([five[0]], 3)


async def test_job_list_stops_scanning_at_created_after(api, log, five, monkeypatch) -> None:
    monkeypatch.setattr(queries, "MAX_SCANNED", 2)
    shown, count = await pages(api, f"/v1/jobs?created_after={log.now_ms}", "job_id")
    assert (shown, count) == ([], 1)
