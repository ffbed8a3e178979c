"""Search and statistics, through the client."""

import asyncio
from datetime import timedelta

import pytest

from support import waits
from support.raft_harness import virtual
from timeball.client import (
    After,
    Failure,
    Hold,
    IncompleteHistoryWarning,
    InvalidRequest,
    NewJob,
    Retry,
)
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.history import memory

ARCHIVE_OFF = "enabled = false"


@pytest.mark.filterwarnings("ignore::timeball.client.IncompleteHistoryWarning")
@pytest.mark.parametrize(("keep", "config"), [(2, ""), (100, ARCHIVE_OFF)])
@virtual
async def test_each_search_filter_finds_its_executions_newest_first(history_nodes, keep, config):
    nodes = history_nodes(keep=keep, archive=config)
    client = await nodes.ready()
    plain = await nodes.run(7)
    began_ms = nodes.true_ms()
    dead = await nodes.run(3, error="KeyError", task="send", worker="w2", tags=["eu"])
    ended_ms = nodes.true_ms()
    keyed = await nodes.run(queue="bills", idempotency_key="a' OR 1 --", payload={"to": "é"})
    cancelled = await client.create(queue="mail", schedule=After(delay_ms=60_000))
    await client.cancel(cancelled.job_id)
    await client.create(queue="mail", schedule=After(delay_ms=60_000))
    for filters, expected in [
        ({}, [cancelled.execution_id, *keyed, *dead, *plain]),
        ({"queue": "bills"}, keyed),
        ({"queue": "nowhere"}, []),
        ({"task": "send"}, dead),
        ({"task": "", "state": "succeeded"}, keyed + plain),
        ({"job": plain[3].partition("-")[0]}, [plain[3]]),
        ({"state": "cancelled"}, [cancelled.execution_id]),
        ({"tag": "eu"}, dead),
        ({"worker": "w2"}, dead),
        ({"error_type": "KeyError"}, dead),
        ({"error_type": "", "worker": "w1"}, keyed + plain),
        ({"idempotency_key": "a' OR 1 --"}, keyed),
        ({"finished_after": began_ms, "finished_before": ended_ms}, dead),
    ]:
        found = await nodes.listed(client.search_executions(page_size=2, **filters))
        assert found == expected, filters
    [found] = [one async for one in client.search_executions(queue="bills")]
    assert (found.payload, found.idempotency_key) == ({"to": "é"}, "a' OR 1 --")


@virtual
async def test_search_cursor_works_on_any_node_while_more_executions_finish(history_nodes):
    nodes = history_nodes("abc")
    await nodes.ready()
    expected, found, cursor = await nodes.run(40, batch=9), [], ""
    for name in "abcabc":
        target = f"/v1/history/executions?limit=7&consistency=strong{cursor}"
        page = await nodes.admin("GET", target, node=name)
        found += [one["execution_id"] for one in page["executions"]]
        cursor = f"&cursor={page['cursor']}"
        await nodes.run(3)
    assert (found, page["cursor"], page["history"]["state"]) == (expected, None, "complete")


@virtual
async def test_large_executions_are_paged_by_size(history_nodes):
    nodes = history_nodes(keep=100, archive=ARCHIVE_OFF)
    client = await nodes.ready()
    expected = await nodes.run(40, batch=10, payload="x" * 60_000)
    assert len((await nodes.admin("GET", "/v1/history/executions"))["executions"]) < 20
    with pytest.warns(IncompleteHistoryWarning, match="keeps no archive"):
        assert await nodes.listed(client.search_executions()) == expected


@virtual
async def test_search_finds_unfinished_executions_behind_a_backlog(history_nodes, monkeypatch):
    nodes = history_nodes()
    client = await nodes.ready()
    await nodes.run(3)
    await client.create_many([NewJob(queue="mail", retry=Retry(initial_ms=60_000))] * 3)
    leases = (await client.claim(worker="w", queue="mail", max_executions=3, wait_ms=99)).executions
    leases.sort(key=lambda lease: lease.execution_id)
    retry, running, leased = (lease.execution_id for lease in leases)
    await client.fail([Failure(retry, leases[0].token, "KeyError")])
    await client.start([Hold(running, leases[1].token)])
    backlog = await client.create_many(
        [NewJob(queue="later", schedule=After(delay_ms=10**6))] * 600
    )
    waiting = [one.execution_id for one in reversed(backlog)]
    monkeypatch.setattr(memory, "MAX_SCANNED", 10)
    for state, expected in {"retry": retry, "running": running, "leased": leased}.items():
        page = await nodes.admin("GET", f"/v1/history/executions?state={state}")
        assert [one["execution_id"] for one in page["executions"]] == [expected]
    for filters, expected in [
        ({"state": "unfinished"}, [*waiting, leased, running, retry]),
        ({"state": "scheduled"}, waiting),
        ({"state": "unfinished", "error_type": "KeyError"}, [retry]),
        ({"state": "unfinished", "job": running.partition("-")[0]}, [running]),
    ]:
        assert await nodes.listed(client.search_executions(page_size=70, **filters)) == expected


@virtual
async def test_first_page_has_the_parked_and_paused_runs_behind_a_backlog(
    history_nodes, monkeypatch
):
    nodes = history_nodes()
    client = await nodes.ready()
    parked = await waits.park(client)
    paused = [(await client.create(queue=queue)).execution_id for queue in "ab"]
    for execution_id in paused:
        await client.pause_execution(execution_id)
    await client.create_many([NewJob(queue="a", schedule=After(delay_ms=10**6))] * 600)
    monkeypatch.setattr(memory, "MAX_SCANNED", 10)
    for query, expected in {
        "parked": parked,
        "paused": paused,
        "paused&queue=a": paused[:1],
    }.items():
        page = await nodes.admin("GET", f"/v1/history/executions?state={query}")
        assert [one["execution_id"] for one in page["executions"]] == expected[::-1]
        assert page["cursor"] is None


@virtual
async def test_search_with_a_failing_archive_returns_memory_results_and_says_so(
    history_nodes, monkeypatch
):
    nodes = history_nodes()
    client = await nodes.ready()
    dead = await nodes.run(20, error="E")

    async def fail(*_):
        raise ArchiveUnavailable("the archive is damaged")

    monkeypatch.setattr(nodes.nodes["a"].group.archive, "read", fail)
    for listing in (client.search_executions(page_size=2), client.dead(page_size=2)):
        with pytest.warns(IncompleteHistoryWarning, match="is damaged"):
            assert sorted(await nodes.listed(listing)) == sorted(dead[:5])
    groups, statistics = await client.dead_groups(), await client.statistics()
    assert (groups.total, groups.history.state) == (5, "degraded")
    assert (statistics.series, statistics.history.state) == ([], "degraded")


@virtual
async def test_history_statistics_count_by_queue_task_and_time(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    await nodes.run(30, task="send")
    await asyncio.sleep(120)
    await nodes.run(4, queue="bills", error="E")

    async def totals(**options):
        series = (await client.statistics(**options)).series
        return [(one.name, one.total.succeeded, one.total.dead) for one in series]

    assert await totals() == [(None, 30, 4)]
    assert await totals(group_by="queue") == [("mail", 30, 0), ("bills", 0, 4)]
    assert await totals(group_by="task", limit=1) == [("send", 30, 0)]
    assert await totals(task="") == await totals(queue="bills") == [(None, 0, 4)]
    minutes = await client.statistics(after=nodes.true_ms() - 120_500, step_ms=timedelta(minutes=1))
    buckets = minutes.series[0].buckets
    assert [(one.succeeded, one.failed_attempts) for one in buckets] == [(30, 0), (0, 0), (0, 4)]
    assert buckets[0].fire_lag_ms.p99 <= buckets[0].fire_lag_ms.max < 1_000
    assert buckets[1].duration_ms is None
    for days, step_ms in ((0.01, 5_000), (1, 600_000), (7, 3_600_000), (400, 5 * 86_400_000)):
        chosen = await client.statistics(after=nodes.true_ms() - int(days * 86_400_000))
        assert (chosen.step_ms, chosen.series[0].total.succeeded) == (step_ms, 30)
    old = await client.statistics(before=nodes.true_ms() - 86_400_000, step_ms=30_000)
    assert (old.history.state, "2 hours" in old.history.detail) == ("incomplete", True)


@virtual
async def test_invalid_search_or_statistics_parameter_is_named_in_the_error(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    now_ms = nodes.true_ms()
    for field, request in [
        ("state", anext(client.search_executions(state="failed"))),
        ("worker", anext(client.search_executions(worker=""))),
        ("task", anext(client.search_executions(task="x" * 201))),
        ("finished_after", anext(client.search_executions(state="retry", finished_after=now_ms))),
        ("finished_before", anext(client.search_executions(finished_before="yesterday"))),
        ("after", client.statistics(after=now_ms, before=now_ms)),
        ("after", client.statistics(after=0)),
        ("step_ms", client.statistics(step_ms=1_500)),
        ("step_ms", client.statistics(step_ms=1_000)),
        ("group_by", client.statistics(group_by="worker")),
    ]:
        with pytest.raises(InvalidRequest) as refused:
            await request
        assert [error.field for error in refused.value.errors] == [field]
