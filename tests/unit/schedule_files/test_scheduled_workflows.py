"""Recurring jobs that start a workflow per occurrence, on whole nodes in virtual time."""

import asyncio

import msgspec
import pytest

from support.auth_nodes import ADMIN, AuthNodes, read_stream
from support.backups import backup_of, loaded, restored
from support.raft_harness import virtual
from timeball.cluster.state.schema import operations
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.results import ChangeStatus

MINUTE_S = 60
STEPS = {"a": {"queue": "q"}, "b": {"queue": "q", "after": ["a"]}}


class Etl:
    """A job that runs two steps every minute. The test acts as the worker."""

    def __init__(self, nodes, body, job_id):
        self.nodes, self.body, self.job_id = nodes, body, job_id

    @classmethod
    async def start(cls, names="a", steps=STEPS, **options):
        nodes = await AuthNodes(names).start()
        schedule = {"type": "every", "interval_ms": MINUTE_S * 1_000, **options}
        body = {"queue": "q", "schedule": schedule, "steps": steps}
        put = await nodes.admin("PUT", "/v1/jobs/by-name/etl", body)
        await asyncio.sleep(1)
        return cls(nodes, body, put["job_id"])

    async def post(self, action, body=None):
        return await self.nodes.admin("POST", f"/v1/jobs/{self.job_id}/{action}", body)

    async def claim(self, queue="q"):
        claim = {"queue": queue, "worker": "w", "max_executions": 9, "lease_ms": 3_600_000}
        return (await self.nodes.admin("POST", "/v1/claims", claim | {"wait_ms": 100}))[
            "executions"
        ]

    async def report(self, delivery, verb="complete", **fields):
        path = f"/v1/executions/{delivery['execution_id']}/{verb}"
        await self.nodes.admin("POST", path, {"token": delivery["token"], **fields})

    async def work(self):
        """Complete steps until none is left, and return the name and nominal time of each."""
        ran = []
        while deliveries := await self.claim():
            for delivery in deliveries:
                ran.append((delivery["step"]["name"], delivery["step"]["nominal_ms"]))
                await self.report(delivery)
        return ran

    async def fail_second_step(self):
        await self.report(*await self.claim())
        await self.report(*await self.claim(), "fail", non_retryable=True)

    async def runs(self):
        listed = await self.nodes.admin("GET", f"/v1/workflows?job={self.job_id}")
        return listed["workflows"][::-1]

    async def past(self):
        """Return the state or else the fate of each occurrence that has come due, oldest first."""
        explained = await self.nodes.admin("GET", f"/v1/jobs/{self.job_id}/explain")
        due = [fate for fate in explained["past"][::-1] if fate["fate"] != "planned"]
        return [fate["state"] or fate["fate"] for fate in due]

    async def state(self):
        return (await self.nodes.serving()).group.state


@virtual
async def test_each_occurrence_runs_the_workflow_and_ends_when_it_ends():
    etl = await Etl.start()
    assert await etl.runs() == []
    await asyncio.sleep(MINUTE_S)
    [first] = await etl.claim()
    await etl.report(first)
    assert await etl.past() == ["running"]
    assert await etl.work() == [("b", first["step"]["nominal_ms"])]
    [run] = await etl.runs()
    occurrence = await etl.nodes.admin("GET", f"/v1/executions/{run['started_by']}")
    assert (run["name"], run["state"], occurrence["state"]) == ("etl", "succeeded", "succeeded")
    assert occurrence["workflow_id"] == run["workflow_id"]
    assert run["started_by"] == f"{etl.job_id}-{first['step']['nominal_ms']}"
    [listed] = (await etl.nodes.admin("GET", "/v1/schedules"))["schedules"]
    assert (listed["recent"][0]["state"], listed["job"]["step_count"]) == ("succeeded", 2)

    await asyncio.sleep(2 * MINUTE_S)
    assert [run["state"] for run in await etl.runs()] == ["succeeded", "running", "running"]
    assert "wf-" not in str(await etl.nodes.admin("GET", "/v1/workers"))


@pytest.mark.parametrize(
    ("overlap", "during", "after"),
    [
        ("skip", ["running", "skipped", "skipped"], ["succeeded", "skipped", "skipped"]),
        ("buffer_one", ["running", "scheduled", "skipped"], ["succeeded", "succeeded", "skipped"]),
        (
            "cancel_running",
            ["cancelled", "cancelled", "running"],
            ["cancelled"] * 2 + ["succeeded"],
        ),
    ],
)
@virtual
async def test_overlap_rule_applies_to_the_whole_workflow_run(overlap, during, after):
    etl = await Etl.start(overlap=overlap)
    await asyncio.sleep(MINUTE_S)
    await etl.report(*await etl.claim())  # only the second step keeps the run active
    await asyncio.sleep(2 * MINUTE_S)
    assert await etl.past() == during
    assert [run["state"] for run in await etl.runs()].count("running") == 1
    await etl.work()
    assert await etl.past() == after


@pytest.mark.parametrize(("catch_up", "count"), [("none", 0), ("one", 1), ("all", 3)])
@virtual
async def test_missed_workflow_runs_are_caught_up_one_at_a_time(catch_up, count):
    etl = await Etl.start(catch_up=catch_up)
    await etl.post("pause")
    await asyncio.sleep(3.5 * MINUTE_S)
    assert await etl.runs() == []
    await etl.post("resume", {"missed": "catch_up"})
    await asyncio.sleep(1)
    assert len(await etl.runs()) == count


@virtual
async def test_triggers_and_backfills_run_their_workflows_one_after_another():
    etl = await Etl.start(overlap="skip", anchor=1)
    now_ms = etl.nodes.true_ms()
    backfill = await etl.post("backfill", {"start": now_ms - 150_000, "until": now_ms - 30_000})
    first, second = (int(one.partition("-")[2]) for one in backfill["created"])
    now = int((await etl.post("trigger"))["execution_id"].partition("-")[2])
    assert (await etl.post("trigger"))["status"] == "skipped"
    assert await etl.work() == [(step, time) for time in (first, now, second) for step in "ab"]
    assert (await etl.post("trigger"))["status"] == "created"
    assert [name for name, _ in await etl.work()] == ["a", "b"]


@pytest.mark.parametrize("how", ["retry", "replay"])
@virtual
async def test_a_failed_run_is_a_dead_letter_and_resumes_at_its_failed_step(how):
    etl = await Etl.start(pause_on_failure=True)
    await asyncio.sleep(MINUTE_S)
    await etl.fail_second_step()
    [run] = await etl.runs()
    job = await etl.nodes.admin("GET", f"/v1/jobs/{etl.job_id}")
    assert (await etl.past(), job["timetable"]["paused"]["reason"]) == (["dead"], "failure")
    if how == "retry":
        await etl.nodes.admin("POST", f"/v1/workflows/{run['workflow_id']}/retry")
    else:
        await etl.nodes.admin("POST", "/v1/dead/replay", {"execution_ids": [run["started_by"]]})
    await asyncio.sleep(1)
    assert await etl.past() == ["running"]
    assert [name for name, _ in await etl.work()] == ["b"]
    assert (await etl.past(), len(await etl.runs())) == (["succeeded"], 1)


@virtual
async def test_retried_workflow_run_does_not_overlap_the_next():
    etl = await Etl.start(overlap="skip")
    await asyncio.sleep(MINUTE_S)
    await etl.fail_second_step()
    await asyncio.sleep(MINUTE_S)
    failed, _ = await etl.runs()
    reply = await etl.nodes.ask(ADMIN, "POST", f"/v1/workflows/{failed['workflow_id']}/retry")
    assert (reply.status, await etl.past()) == (409, ["dead", "running"])
    assert "overlap rule" in reply.body["detail"]


@virtual
async def test_cancelling_the_job_or_the_workflow_ends_both_after_the_clean_up():
    etl = await Etl.start(steps={**STEPS, "tidy": {"queue": "q", "after": ["b"], "when": "always"}})
    await asyncio.sleep(2 * MINUTE_S)
    first, _ = await etl.runs()
    await etl.nodes.admin("POST", f"/v1/workflows/{first['workflow_id']}/cancel", {"force": True})
    assert await etl.past() == ["cancelled", "running"]
    assert (await etl.post("cancel"))["status"] == "requested"
    assert [name for name, _ in await etl.work()] == ["tidy"]
    assert [run["state"] for run in await etl.runs()] == ["cancelled", "cancelled"]
    assert not (await etl.state()).leased


@virtual
async def test_workflow_run_uses_no_concurrency_slot_of_its_queue():
    etl = await Etl.start()
    await etl.nodes.admin("PATCH", "/v1/queues/q", {"max_concurrency": 1})
    await asyncio.sleep(MINUTE_S)
    assert loaded(backup_of(await etl.state())).queues["q"].leased_to_workers == 0
    assert [name for name, _ in await etl.work()] == ["a", "b"]


@virtual
async def test_workflow_run_that_the_cluster_rejects_is_retried():
    etl = await Etl.start(steps={"a": {"queue": "closing"}})
    await etl.nodes.admin("POST", "/v1/queues/closing/drain", {})
    await asyncio.sleep(MINUTE_S)
    assert (await etl.past(), await etl.runs()) == (["retry"], [])
    await etl.nodes.admin("POST", "/v1/queues/closing/resume", {})
    await asyncio.sleep(10)
    await etl.report(*await etl.claim("closing"))
    assert await etl.past() == ["succeeded"]


@virtual
async def test_each_occurrence_starts_one_workflow_run_across_failovers():
    etl = await Etl.start("abc", interval_ms=500, catch_up="all")
    for _ in range(2):
        leader = await etl.nodes.serving()
        etl.nodes.kill(leader.me.name)
        await asyncio.sleep(2)
        await etl.nodes.start(leader.me.name)
        await asyncio.sleep(3)
    await etl.post("pause")
    await asyncio.sleep(1)
    runs = await etl.runs()
    times = sorted(int(run["started_by"].partition("-")[2]) for run in runs)
    assert len(times) > 12
    assert times == list(range(times[0], times[-1] + 1, 500))
    assert sorted(await etl.work()) == [(name, time) for name in "ab" for time in times]
    assert not (await etl.state()).leased


@virtual
async def test_occurrence_starts_its_workflow_once_in_order_and_is_never_leased():
    etl = await Etl.start(overlap="buffer_one")
    await asyncio.sleep(2 * MINUTE_S)
    state = restored(backup_of(await etl.state()))
    job = state.named("etl")
    running, waiting, future = ((job.id, one.nominal_ms) for one in state.executions_of(job))

    def apply(operation, later_ms=0):
        entry = operations.encode_entry(state.log_time_ms + later_ms, [operation])
        return state.apply(state.applied_index + 1, entry).results[0]

    assert apply(operations.StartWorkflowRuns([running, waiting])) == [False, False]
    allowing = msgspec.structs.replace(job.timetable, overlap="allow")
    apply(operations.UpdateJob(job.id, 0, operations.Change(timetable=allowing)))
    apply(
        operations.AdvanceTimetables(
            [operations.Advance(job.id, 2, job.planned_ms, [future[1]], future[1])]
        )
    )
    assert state.execution(*future) is not None
    assert apply(operations.Claim("w", "", 1_000, [waiting])) == [0]
    starts = operations.StartWorkflowRuns([running, waiting, waiting, future])
    assert apply(starts) == [False, True, False, False]
    assert state.workflows.running == 2
    plain = operations.Change(options=NO_OPTIONS)
    assert apply(operations.UpdateJob(job.id, 0, plain)).status is ChangeStatus.FIXED


@virtual
async def test_changed_workflow_steps_apply_from_the_next_run():
    etl = await Etl.start()
    await asyncio.sleep(MINUTE_S)
    shown = (await etl.nodes.admin("GET", "/v1/jobs/by-name/etl"))["steps"]
    assert shown == STEPS
    for steps, status in ((shown, "unchanged"), ({"c": {"queue": "q"}}, "changed")):
        put = await etl.nodes.admin("PUT", "/v1/jobs/by-name/etl", etl.body | {"steps": steps})
        assert put["status"] == status
    await asyncio.sleep(MINUTE_S)
    assert sorted(name for name, _ in await etl.work()) == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("change", "status", "detail"),
    [
        ({"steps": {"a": {"after": ["a"]}}}, 400, "steps.a.after: the steps form a cycle"),
        ({"steps": {}}, 400, "at least one step"),
        ({"steps": {str(n): {} for n in range(1_001)}}, 413, "1,001 steps"),
        ({"steps": {name: {"payload": "x" * 60_000} for name in "abcde"}}, 413, "bytes"),
        ({"steps": {"a": {"schedule": {"type": "at", "time": 5}}}}, 400, "a fixed time"),
        ({"timeout_ms": 5}, 400, "timeout_ms: has no effect"),
        ({"steps": None}, 409, "cannot gain or lose its steps"),
    ],
    ids=["cycle", "empty", "many", "large", "fixed time", "timeout", "no steps"],
)
@virtual
async def test_invalid_scheduled_steps_are_rejected_by_name(change, status, detail):
    etl = await Etl.start()
    reply = await etl.nodes.ask(ADMIN, "PUT", "/v1/jobs/by-name/etl", etl.body | change)
    assert (reply.status, (await etl.state()).named("etl").version) == (status, 1)
    assert detail in reply.body["detail"]
    patch = await etl.nodes.ask(ADMIN, "PATCH", f"/v1/jobs/{etl.job_id}", {"timeout_ms": 5})
    assert patch.status == 409


@virtual
async def test_api_key_needs_access_to_the_queues_of_all_scheduled_steps():
    etl = await Etl.start(steps={"a": {"queue": "other"}})
    key = await etl.nodes.create_key("tenant", "admin", queues=["q"])
    assert (await etl.nodes.ask(key, "PUT", "/v1/jobs/by-name/q.new", etl.body)).status == 403
    await etl.post("trigger")
    await etl.report(*await etl.claim("other"), "fail", non_retryable=True)
    for method, path in (("GET", ""), ("POST", "/trigger"), ("POST", "/cancel")):
        assert (await etl.nodes.ask(key, method, f"/v1/jobs/{etl.job_id}{path}")).status == 404
    for name in ("jobs", "schedules"):
        assert (await etl.nodes.ask(key, "GET", f"/v1/{name}")).body[name] == []
    assert (await etl.nodes.ask(key, "POST", "/v1/dead/replay-matching", {})).status == 200
    await asyncio.sleep(1)
    assert await etl.past() == ["dead"]


async def failed_run_in_another_queue():
    etl = await Etl.start(steps={"secret-step": {"queue": "other"}})
    await etl.post("trigger")
    error = {"error_type": "secret-type", "message": "secret-text"}
    await etl.report(*await etl.claim("other"), "fail", non_retryable=True, **error)
    return etl


@virtual
async def test_reading_a_scheduled_run_requires_access_to_the_queue_of_its_job():
    etl = await failed_run_in_another_queue()
    [run] = await etl.runs()
    partial = await etl.nodes.create_key("partial", "admin", queues=["other"])
    whole = await etl.nodes.create_key("whole", "admin", queues=["other", "q"])
    assert (await etl.nodes.ask(partial, "GET", "/v1/workflows")).body["workflows"] == []
    for method, end in (("GET", ""), ("GET", "/graph"), ("POST", "/retry"), ("POST", "/cancel")):
        path = f"/v1/workflows/{run['workflow_id']}{end}"
        assert (await etl.nodes.ask(partial, method, path)).status == 404
        assert (await etl.nodes.ask(whole, method, path)).status == 200
    [reloaded] = loaded(backup_of(await etl.state())).workflows.by_id.values()
    assert sorted(reloaded.queues) == run["queues"] == ["other", "q"]


@virtual
async def test_job_events_require_access_to_the_queues_of_its_steps():
    etl = await failed_run_in_another_queue()
    await etl.post("pause")

    async def seen(*queues):
        key = await etl.nodes.create_key("-".join(queues), "read", queues=list(queues))
        reply = await etl.nodes.ask(key, "GET", "/v1/events?after=oldest&follow=false")
        lines = (await read_stream(reply)).splitlines()
        events = [msgspec.json.decode(line[6:]) for line in lines if line.startswith(b"data: ")]
        return {event["type"] for event in events}

    assert await seen("q") == set()
    assert "workflow.failed" not in await seen("other")
    assert {"job.created", "job.paused", "execution.failed"} <= await seen("q", "other")


@virtual
async def test_dead_letter_groups_show_nothing_of_a_step_in_another_queue():
    etl = await failed_run_in_another_queue()
    key = await etl.nodes.create_key("tenant", "read", queues=["q"])
    assert "secret-text" in str(await etl.nodes.admin("GET", "/v1/dead/groups"))
    reply = await etl.nodes.ask(key, "GET", "/v1/dead/groups")
    assert (reply.status, "secret" in str(reply.body)) == (200, False)
    occurrence = await etl.nodes.admin(
        "GET", f"/v1/executions/{(await etl.runs())[0]['started_by']}"
    )
    assert "secret" not in str(occurrence), "the archive's groups and statistics count this record"


JUNE = {"type": "cron", "expression": "0 0 1 6 *", "overlap": "buffer_one"}
OTHER_STEPS = {"june": {"queue": "q"}}


@pytest.mark.parametrize(
    ("edits", "steps"),
    [
        ([{"schedule": JUNE, "steps": OTHER_STEPS}], []),
        ([{"schedule": JUNE}, {"steps": OTHER_STEPS}], []),
        ([{"schedule": JUNE}], ["a", "b"]),
        ([{"steps": OTHER_STEPS}], ["june"]),
    ],
    ids=["both", "one after the other", "only the times", "only the steps"],
)
@virtual
async def test_waiting_run_gets_no_steps_that_are_meant_for_other_times(edits, steps):
    etl = await Etl.start(overlap="buffer_one")
    await asyncio.sleep(2 * MINUTE_S)
    assert await etl.past() == ["running", "scheduled"]
    for edit in edits:
        etl.body |= edit
        await etl.nodes.admin("PUT", "/v1/jobs/by-name/etl", etl.body)
    assert [name for name, _ in await etl.work()] == ["a", "b", *steps]
    assert await etl.past() == ["succeeded", "succeeded" if steps else "skipped"]
