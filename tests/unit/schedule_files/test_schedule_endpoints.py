"""Listing recurring jobs, and checking and applying named ones."""

import asyncio
import random

import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import Cron, Every, Overloaded, messages
from timeball.client.testing import SyncVirtualCluster
from timeball.cluster.api.endpoints import schedules
from timeball.cluster.api.writes.declarations import reconciler
from timeball.cluster.services.node import Services
from timeball.cluster.state.indexes import listings

HOURLY = {"type": "every", "interval_ms": 3_600_000}


def test_recurring_jobs_are_listed_by_name_with_their_last_outcome():
    with SyncVirtualCluster() as cluster:
        client = cluster.client()
        client.create(queue="a")
        unnamed = client.create(queue="a", schedule=Every(interval_ms=3_600_000))
        client.put_job("Nightly", queue="b", schedule=Cron("0 3 * * *"), tags=["managed-by:ops"])
        ticks = client.put_job("ticks", queue="c", schedule=Every(interval_ms=1_000))
        client.cancel(client.put_job("gone", schedule=Every(interval_ms=1_000)).job_id)
        cluster.advance(seconds=1.5)
        client.pause_job(ticks.job_id)

        nightly, paused, last = client.schedules(page_size=1)
        assert (nightly.name, nightly.owner, nightly.recent) == ("Nightly", "ops", [])
        assert nightly.description == "At 03:00 every day (UTC)"
        assert nightly.next_at.endswith("T03:00:00.000Z")
        assert (paused.state, paused.next_at) == ("paused", None)
        assert [(fate.fate, fate.state) for fate in paused.recent] == [("fired", "scheduled")]
        assert (last.name, last.job_id) == (None, unnamed.job_id)
        for wanted in ({"queue": "b"}, {"tag": "managed-by:ops"}, {"search": "nIGHT"}):
            assert list(client.schedules(**wanted)) == [nightly]
        assert list(client.schedules(state="paused")) == [paused]
        assert client.explain_job(nightly.job_id).description == nightly.description
        assert client.preview_schedule(Cron("0 3 * * *")).description == nightly.description


def test_schedule_list_stays_sorted_while_jobs_are_added_and_removed(monkeypatch):
    monkeypatch.setattr(listings, "_CHUNK", 2)
    rng, ids = random.Random(1), {}
    with SyncVirtualCluster() as cluster:
        client = cluster.client()
        for step in range(300):
            name = f"job{rng.randrange(40)}"
            if name in ids:
                client.cancel(ids.pop(name))
            else:
                ids[name] = client.put_job(name, schedule=Every(interval_ms=3_600_000)).job_id
            if step % 10 == 0:
                assert [view.name for view in client.schedules(page_size=7)] == sorted(ids)


@virtual
async def test_a_cursor_never_names_a_job_of_another_queue(monkeypatch):
    monkeypatch.setattr(schedules, "MAX_SCANNED", 2)
    nodes = await AuthNodes().start()
    for name in ("a.1", "hidden.1", "hidden.2", "hidden.3", "z.1"):
        job = {"queue": name.partition(".")[0], "schedule": HOURLY}
        await nodes.admin("PUT", f"/v1/jobs/by-name/{name}", job)
    key = await nodes.create_key("tenant", "read", queues=["a", "z"])
    reply = await nodes.ask(key, "GET", "/v1/schedules")
    assert [view["name"] for view in reply.body["schedules"]] == ["a.1", "z.1"]
    assert b"hidden" not in reply.response.body
    assert (await nodes.ask(key, "GET", "/v1/schedules?cursor=a%20b")).status == 400


@virtual
async def test_schedule_check_predicts_each_put_and_changes_nothing():
    nodes = await AuthNodes().start()
    job = {"queue": "q", "schedule": HOURLY, "tags": ["managed-by:ops"]}
    await nodes.admin("PUT", "/v1/jobs/by-name/old", job)
    await nodes.admin("POST", "/v1/queues/closing/drain", {})
    over = {**HOURLY, "until": "2001-01-01T00:00:00Z"}
    cases = [
        ("new", job, "create"),
        ("old", job, "unchanged"),
        ("old", {**job, "priority": 1, "tags": []}, "change"),
        ("new", {**job, "schedule": over}, "ended"),
        ("old", {**job, "schedule": over}, "refused"),
        ("old", {**job, "queue": "other"}, "refused"),
        ("new", {**job, "queue": "closing"}, "refused"),
        ("new", {**job, "schedule": {"type": "cron", "expression": "61 * * * *"}}, "refused"),
    ]
    state = nodes.nodes["a"].group.state
    before = state.digest()
    body = {"jobs": [{"name": name, "job": job} for name, job, _ in cases]}
    results = (await nodes.admin("POST", "/v1/schedules/check", body))["results"]
    assert [result["status"] for result in results] == [status for *_, status in cases]
    assert (results[2]["changes"], results[2]["owner"]) == (["priority", "tags"], "ops")
    assert results[-1]["problem"]["errors"][0]["field"] == "schedule.expression"
    assert state.digest() == before

    room = state.settings.max_pending - len(state.pending)
    body = {"jobs": [{"name": name, "job": job} for name in "ab"], "reserved": room - 1}
    fits, exceeds = (await nodes.admin("POST", "/v1/schedules/check", body))["results"]
    assert fits["status"] == "create"
    assert "max_pending" in exceeds["problem"]["detail"]


APPLY = "/v1/schedules/apply"


def owned(name, owner="ops", **fields):
    job = {"queue": name.partition(".")[0], "schedule": HOURLY, "tags": [f"managed-by:{owner}"]}
    return {"name": name, "job": job | fields}


async def names(nodes):
    return [view["name"] for view in (await nodes.admin("GET", "/v1/schedules"))["schedules"]]


@virtual
async def test_apply_with_a_refused_job_neither_puts_nor_prunes():
    nodes = await AuthNodes().start()
    await nodes.admin("POST", APPLY, {"jobs": [owned("q.old"), owned("q.theirs", "code")]})
    body = {"jobs": [owned("q.new"), owned("q.theirs")], "prune": {"owner": "ops"}}
    response = await nodes.admin("POST", APPLY, body)
    assert [result["status"] for result in response["results"]] == ["create", "refused"]
    assert (response["written"], await names(nodes)) == (0, ["q.old", "q.theirs"])

    response = await nodes.admin("POST", APPLY, body | {"take_over": True})
    assert [result["version"] for result in response["results"]] == [1, 2]
    assert [job["name"] for job in response["removed"]] == ["q.old"]
    assert (response["written"], await names(nodes)) == (2, ["q.new", "q.theirs"])


@virtual
async def test_apply_prunes_only_the_owners_jobs_that_the_key_may_list():
    nodes = await AuthNodes().start()
    jobs = [owned("hidden.job"), owned("q.job"), owned("q.theirs", "code")]
    await nodes.admin("POST", APPLY, {"jobs": jobs})
    body = {"prune": {"owner": "ops"}}
    submitter = await nodes.create_key("submitter", "submit")
    assert (await nodes.ask(submitter, "POST", APPLY, body)).status == 403
    tenant = await nodes.create_key("tenant", "admin", queues=["q"])
    assert b"hidden" not in (await nodes.ask(tenant, "POST", APPLY, body)).response.body
    assert await names(nodes) == ["hidden.job", "q.theirs"]


@virtual
async def test_of_concurrent_applies_a_repeat_succeeds_and_a_different_one_is_refused():
    nodes = await AuthNodes().start()
    await nodes.admin("POST", APPLY, {"jobs": [owned("q.job")]})
    bodies = [{"jobs": [owned("q.job", priority=priority)]} for priority in (1, 1, 2)]
    responses = await asyncio.gather(*(nodes.admin("POST", APPLY, body) for body in bodies))
    statuses = [response["results"][0]["status"] for response in responses]
    assert statuses == ["change", "change", "refused"]
    assert (await nodes.admin("GET", "/v1/jobs/by-name/q.job"))["priority"] == 1


def hourly_jobs(names):
    job = messages.JobPut(schedule=Every(interval_ms=3_600_000), tags=("managed-by:ops",))
    return messages.ScheduleApply(tuple(messages.NamedJob(name, job) for name in names))


def test_prune_reads_little_more_than_the_page_that_it_removes(cluster, monkeypatch):
    client, read, result_for = cluster.client(), [], reconciler.result_for
    client.apply_schedules(hourly_jobs("abcdefghijk"))
    monkeypatch.setattr(messages, "MAX_BATCH", 2)
    monkeypatch.setattr(reconciler, "result_for", lambda *a: read.append(a[0]) or result_for(*a))
    request = messages.ScheduleApply(hourly_jobs("a").jobs, messages.Prune("ops", keep=("c",)))
    response = client.apply_schedules(request)
    assert ([job.name for job in response.removed], response.cursor) == (["b", "d"], "d")
    assert read == list("abcde")


def test_a_congested_node_refuses_puts_but_still_prunes(cluster, monkeypatch):
    def congested(_):
        raise Overloaded("congested")

    client = cluster.client(timeout_ms=50)
    client.apply_schedules(hourly_jobs("a"))
    monkeypatch.setattr(Services, "require_capacity", congested)
    with pytest.raises(Overloaded):
        client.apply_schedules(hourly_jobs("b"))
    client.apply_schedules(messages.ScheduleApply(prune=messages.Prune("ops")))
    assert not list(client.schedules())
