"""The audit log: what an entry says, who sees it, and how long it is kept."""

import asyncio

import pytest
from msgspec.structs import replace

from support.auth_nodes import ADMIN, HOURLY, PERSON, AuthNodes
from support.backups import backup_of, restored
from support.raft_harness import virtual
from timeball.client.errors import IncompleteHistoryWarning
from timeball.cluster.api.routes import ENDPOINTS
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.audit import AuditNote, AuditRetention
from timeball.cluster.state.schema.operations import (
    Audited,
    Lead,
    RaiseLevel,
    RewindLogTime,
    SetBudget,
    encode_entry,
)
from timeball.cluster.state.schema.settings import Budget, ClusterSettings

CARD = "4242-4242"
CALL = {"task": "charge", "args": {"card": CARD}, "sensitive": ["card"]}
PATHS = {endpoint.id: endpoint.path for endpoint in ENDPOINTS}
LATER = {"type": "after", "delay_ms": 86_400_000}


async def entries(nodes, query="", key=ADMIN):
    reply = await nodes.ask(key, "GET", f"/v1/audit?{query}")
    assert reply.status == 200, reply
    return reply.body["entries"]


async def create(nodes, queue="mail", **fields):
    return await nodes.admin("POST", "/v1/jobs", {"queue": queue, "schedule": LATER, **fields})


async def dead_letter(nodes, queue):
    await nodes.admin("POST", "/v1/jobs", {"queue": queue, "retry": {"max_attempts": 1}})
    claim = {"queue": queue, "worker": "w"}
    (held,) = (await nodes.admin("POST", "/v1/claims", claim))["executions"]
    failure = {"token": held["token"]}
    await nodes.admin("POST", f"/v1/executions/{held['execution_id']}/fail", failure)
    return held


@virtual
async def test_repeated_request_adds_no_audit_entry():
    nodes = await AuthNodes().start()
    job = (await create(nodes))["job_id"]
    schedule = (await create(nodes, schedule=HOURLY))["job_id"]
    for _ in range(2):
        await nodes.admin("POST", "/v1/queues/mail/pause", timeball_request_id="pause")
        await nodes.admin("POST", "/v1/queues/mail/resume", timeball_request_id="resume")
        await nodes.admin("POST", f"/v1/jobs/{job}/cancel")
        await nodes.admin("POST", f"/v1/jobs/{job}/rerun", timeball_request_id="rerun")
        await nodes.admin("POST", f"/v1/jobs/{schedule}/trigger", timeball_request_id="trigger")
        await nodes.admin("POST", "/v1/cluster/transfer", {"name": "a"}, timeball_request_id="t")
    assert [one["action"] for one in await entries(nodes)][::-1] == [
        *("pauseQueue", "resumeQueue", "cancelJob", "rerunJob", "triggerJob", "transferLeadership")
    ]
    assert [one["action"] for one in await entries(nodes, f"job={job}")] == [
        "rerunJob",
        "cancelJob",
    ]


@virtual
async def test_audit_entry_has_no_payload_message_or_key():
    nodes = await AuthNodes().start()
    job = await create(nodes)
    await nodes.admin("PATCH", f"/v1/jobs/{job['job_id']}", {"payload": CALL, "priority": 3})
    message = {"execution_id": job["execution_id"], "name": "card", "value": CARD}
    await nodes.admin("POST", "/v1/messages", message)
    await nodes.admin("POST", "/v1/apikeys", {"name": "ci", "roles": ["read"], "sha256": "ab" * 32})
    assert [(one["actor"], one["target"], one["detail"]) for one in await entries(nodes)] == [
        ("root", "ci", 'name="ci" roles=["read"] sha256'),
        ("root", job["execution_id"], 'execution_id name="card" value'),
        ("root", job["job_id"], "payload priority=3"),
    ]


@virtual
async def test_messages_of_programs_are_not_audited():
    nodes = await AuthNodes().start()
    key = await nodes.create_key("shop", "submit")
    message = {"execution_id": (await create(nodes))["execution_id"], "name": "paid"}
    assert (await nodes.ask(key, "POST", "/v1/messages", message)).status < 300
    assert await entries(nodes) == []


@virtual
async def test_reader_sees_only_the_audit_entries_of_its_role_and_queues():
    nodes = await AuthNodes().start()
    mine, other = await dead_letter(nodes, "mine"), await dead_letter(nodes, "other")
    ids = [mine["execution_id"], other["execution_id"]]
    await nodes.admin("POST", "/v1/dead/purge", {"execution_ids": ids})
    await nodes.admin("POST", "/v1/queues/other/pause")
    await nodes.admin("POST", "/v1/apikeys", {"name": "ci", "roles": ["read"]})
    reader = await nodes.create_key("reader", "read")
    tenant = await nodes.create_key("tenant", "admin", queues=["mine"])
    assert [one["action"] for one in await entries(nodes, key=reader)] == [
        "pauseQueue",
        "purgeDead",
    ]
    (seen,) = await entries(nodes, key=tenant)
    assert (seen["queues"], seen["job_ids"]) == (["mine"], [mine["job_id"]])
    assert await entries(nodes, f"job={other['job_id']}", tenant) == []


@virtual
async def test_audit_log_is_searched_by_actor_action_target_and_time():
    nodes = await AuthNodes().start()
    client, ops = nodes.client(), nodes.client(await nodes.create_key("ops", "admin"))
    await client.pause_queue("a")
    await asyncio.sleep(1)
    await ops.pause_queue("b")
    await ops.resume_queue("a")

    async def found(**filters):
        return [one async for one in client.audit_log(page_size=1, **filters)]

    resumed, second, first = await found()
    assert await found(actor="ops") == await found(at_after=second.at) == [resumed, second]
    assert await found(action="PAUSE") == [second, first]
    assert await found(target="a") == await found(queue="a") == [resumed, first]
    assert await found(at_before=second.at) == [first]


@virtual
async def test_job_has_the_audit_entry_of_the_bulk_action_that_cancelled_it():
    nodes = await AuthNodes().start()
    job = await create(nodes)
    bulk = await nodes.admin("POST", "/v1/bulk", {"action": "cancel", "filter": {"queue": "mail"}})
    await nodes.admin("GET", f"/v1/bulk/{bulk['bulk_id']}?wait_ms=1000")
    (entry,) = await entries(nodes, f"job={job['job_id']}")
    assert entry["detail"] == 'action="cancel" filter.queue="mail"'


@pytest.mark.parametrize("scope", [[], ["m*"]])
@virtual
async def test_bulk_action_without_a_queue_is_found_by_the_queue_and_by_its_reader(scope):
    nodes = await AuthNodes().start()
    job, other = (await create(nodes))["job_id"], (await create(nodes, "more"))["job_id"]
    ops = await nodes.create_key("ops", "operate", queues=scope)
    body = {"action": "cancel", "filter": {"state": "scheduled", "q": None}}
    bulk = (await nodes.ask(ops, "POST", "/v1/bulk", body)).body
    await nodes.admin("GET", f"/v1/bulk/{bulk['bulk_id']}?wait_ms=1000")
    (entry,) = await entries(nodes, "queue=mail")
    assert entry["detail"] == 'action="cancel" filter.state="scheduled"'
    assert await entries(nodes, "queue=billing") == ([] if scope else [entry])
    reader = await nodes.create_key("reader", "read", queues=["mail"])
    (seen,) = await entries(nodes, f"job={job}", reader)
    assert (seen["actor"], seen["queues"], seen["detail"]) == ("ops", ["mail"], "")
    assert await entries(nodes, f"job={other}", reader) == []


@virtual
async def test_audit_entry_of_a_declaration_says_whether_it_was_a_dry_run():
    nodes = await AuthNodes().start()
    declared = {"queue": "mail", "app": "shop", "limits": {"max_concurrency": 1}}
    await nodes.admin("POST", "/v1/queues", {"queues": [declared], "dry_run": False})
    assert [one["detail"] for one in await entries(nodes)] == [
        'app="shop" max_concurrency=1 queues dry_run=false'
    ]


@virtual
async def test_sensitive_argument_is_revealed_only_with_an_audit_entry():
    nodes = await AuthNodes().start()
    job, plain = await create(nodes, payload=CALL), await create(nodes, payload=CARD)
    steps = {"queue": "mail", "schedule": HOURLY, "steps": {"a": {"queue": "a", "payload": CALL}}}
    named = await nodes.admin("PUT", "/v1/jobs/by-name/nightly", steps)
    await nodes.admin("GET", f"/v1/jobs/{plain['job_id']}")
    for path in (f"/v1/jobs/{job['job_id']}", "/v1/jobs/by-name/nightly"):
        before = await entries(nodes, "action=reveal")
        assert CARD not in repr(await nodes.admin("GET", path))
        assert await entries(nodes, "action=reveal") == before
        for _ in range(2):
            assert CARD in repr(await nodes.admin("GET", path, prefer="sensitive=shown"))
    found = [(one["actor"], one["job_ids"]) for one in await entries(nodes, "action=reveal")]
    assert found == [("root", [named["job_id"]]), ("root", [job["job_id"]])]


@virtual
async def test_repair_of_time_is_audited():
    nodes = await AuthNodes().start()
    nodes.set_all(86_400_000)
    await asyncio.sleep(120)
    await create(nodes)
    nodes.set_all(0)
    await asyncio.sleep(120)
    assert (await nodes.admin("POST", "/v1/cluster/repair-time"))["rewound_ms"]
    assert [one["action"] for one in await entries(nodes)] == ["repairTime"]


async def send_rows(nodes, key, *rows):
    index = (await nodes.admin("GET", "/v1/audit"))["applied_index"]
    body = {"rows": [{"key": f"{index}-{n}".zfill(32), **row} for n, row in enumerate(rows)]}
    for _ in range(2):
        reply = await nodes.ask(key, "POST", "/v1/outbox/send", {**body, "seen_index": index})
        assert "accepted" in repr(reply.body), reply


@pytest.mark.parametrize("actor", [PERSON, "relay"])
@virtual
async def test_schedule_that_an_outbox_row_puts_or_cancels_is_audited(tmp_path, actor):
    nodes = AuthNodes()
    token = nodes.with_person(tmp_path, "submit")
    await nodes.start()
    key = token if actor == PERSON else await nodes.create_key(actor, "submit")
    change = {"name": "nightly", "queue": "mail", "owners": [""]}
    job = {"queue": "mail", "schedule": HOURLY, "payload": CALL}
    await send_rows(nodes, key, {"schedule": {**change, "job": job}})
    (put,) = await entries(nodes)
    assert "interval_ms=3600000" in put["detail"]
    assert CARD not in put["detail"]
    await send_rows(nodes, key, {"schedule": change}, {"schedule": change})
    cancel, _ = await entries(nodes, f"queue=mail&job={put['job_ids'][0]}")
    assert (cancel["actor"], cancel["target"]) == (actor, "nightly")
    assert cancel["detail"].startswith("removed=true")
    assert len(await entries(nodes)) == 2


@virtual
async def test_task_and_workflow_that_a_person_starts_are_audited(tmp_path):
    nodes = AuthNodes()
    token = nodes.with_person(tmp_path, "submit")
    await nodes.start()
    task = {"name": "bill", "queue": "mail", "fingerprint": "1", "definition": {}}
    await nodes.admin("POST", "/v1/tasks", {"tasks": [task]})
    job = (await nodes.ask(token, "POST", "/v1/tasks/bill/jobs", {"args": {"card": CARD}})).body
    steps = {"steps": {"a": {"queue": "mail"}}}
    workflow = (await nodes.ask(token, "POST", "/v1/workflows", steps)).body
    await send_rows(nodes, token, {"workflow": steps})
    by_row, started, ran = await entries(nodes, "queue=mail")
    assert (ran["target"], ran["job_ids"], ran["detail"]) == ("bill", [job["job_id"]], "args")
    assert started["target"] == workflow["workflow_id"]
    await nodes.admin("GET", f"/v1/workflows/{by_row['target']}")


@virtual
async def test_audit_entry_of_a_declaration_has_its_values():
    nodes = await AuthNodes().start()
    limit = {"name": "api", "app": "shop", "rate_limit": {"executions": 5, "per_ms": 1_000}}
    await nodes.admin("POST", "/v1/queues", {"queues": [], "limits": [limit]})
    job = {"queue": "mail", "schedule": {"type": "cron", "expression": "@daily"}, "payload": CALL}
    declared = {"name": "mail.a", "module": "shop", "fingerprint": "1", "job": job}
    await nodes.admin("POST", PATHS["declareSchedules"], {"jobs": [declared]})
    await nodes.admin("POST", PATHS["applySchedules"], {"jobs": [{"name": "b", "job": job}]})
    details = {one["target"]: one["detail"] for one in await entries(nodes)}
    assert "rate_limit.executions=5 rate_limit.per_ms=1000" in details["api"]
    assert all('expression="@daily"' in details[name] for name in ("mail.a", "b"))
    assert CARD not in repr(details)


@virtual
async def test_flood_of_cancels_spares_a_revocation_and_a_search_says_what_was_dropped():
    nodes = AuthNodes()
    nodes._config += "[limits]\nkeep_audit_bytes = 65_536\n"
    await nodes.start()
    await nodes.create_key("victim", "read")
    await nodes.client().revoke_api_key("victim")
    for queue in ["mail", "other"] * 60:
        await nodes.admin("POST", f"/v1/jobs/{(await create(nodes, queue))['job_id']}/cancel")
    kept = await entries(nodes, "limit=1000")
    assert kept[-1]["action"] == "revokeApiKey"

    async def dropped(query="", key=ADMIN):
        page = (await nodes.ask(key, "GET", f"/v1/audit?{query}")).body
        return [(one["action"], one["count"], one["actors"]) for one in page["dropped"]]

    assert await dropped("queue=mail&actor=root") == [("cancelJob", 121 - len(kept), ["root"])]
    await asyncio.sleep(1)
    later = f"at_after={nodes.true_ms()}", f"job={kept[0]['job_ids'][0]}"
    for query in ("action=revoke", "actor=victim", "queue=third", *later):
        assert await dropped(query) == [], query
    tenant = await nodes.create_key("tenant", "read", queues=["mail"])
    assert await dropped("actor=victim", tenant) == [("cancelJob", None, [])]
    assert await dropped("queue=other", tenant) == []
    assert await dropped("", await nodes.create_key("third", "read", queues=["third"])) == []
    with pytest.warns(IncompleteHistoryWarning, match=r"\d+ cancelJob entries of root") as caught:
        assert len([one async for one in nodes.client().audit_log(page_size=40)]) == len(kept)
    assert len(caught) == 1

    for _ in range(170):
        await nodes.admin("POST", "/v1/audit", {"action": "takeBackup", "node": "a"})
    assert await dropped("action=backup")
    assert await dropped("action=backup", await nodes.create_key("reader", "read")) == []
    assert len(await entries(nodes, "action=revoke")) == 1


@virtual
async def test_dropped_entries_tell_a_limited_key_no_times_or_job_ids_of_other_queues():
    nodes = AuthNodes()
    nodes._config += "[limits]\nkeep_audit_bytes = 65_536\n"
    await nodes.start()
    tenant = await nodes.create_key("tenant", "read", queues=["mail"])
    for number in range(120):
        job = (await create(nodes, f"other-{number % 10}"))["job_id"]
        await nodes.admin("POST", f"/v1/jobs/{job}/cancel")
    await asyncio.sleep(1)

    async def dropped(query=""):
        return (await nodes.ask(tenant, "GET", f"/v1/audit?{query}")).body["dropped"]

    (summary,) = await dropped()
    assert (summary["first_at"][11:19], summary["last_at"][11:19]) == ("00:00:00", "23:59:59")
    assert await dropped(f"at_after={nodes.true_ms()}") == await dropped(f"job={job}") == [summary]
    assert await dropped(f"job={(await create(nodes, 'mail'))['job_id']}") == []


class Log:
    """A state machine that gets entries of actions outside the log."""

    def __init__(self, keep_ms=10**9, max_bytes=10**9, level=14):
        self.machine, self.index, self.now_ms = StateMachine(), 0, 1_000_000
        self.note = AuditNote(AuditRetention(keep_ms, max_bytes))
        self.apply(RaiseLevel(1, level))

    def apply(self, *operations):
        self.index += 1
        assert self.machine.apply(self.index, encode_entry(self.now_ms, operations)).halt is None

    def act(self, actor, action="takeBackup", **note):
        self.apply(Audited(actor, action, note=replace(self.note, **note)))

    def actors(self):
        return [entry.actor for entry in self.machine.audit.entries]


@pytest.mark.parametrize("limit", ["keep_audit_bytes", "budget"])
def test_busy_program_does_not_push_others_out_of_the_audit_log(limit):
    log = Log(max_bytes=65_536) if limit == "keep_audit_bytes" else Log()
    log.apply(SetBudget(Budget(32 * 65_536 if limit == "budget" else 0)))
    for actor in ["person", *["program"] * 500]:
        log.act(actor)
    assert 60_000 < log.machine.audit.size <= 65_536 < log.machine.memory.used + 5_000
    assert log.actors()[0] == "person"


def test_audit_entries_expire_also_after_a_snapshot_and_a_repair_of_time():
    log = Log(keep_ms=10_000)
    log.act("early")
    log.now_ms += 9_000
    log.act("ahead")
    log.now_ms -= 4_000
    log.apply(RewindLogTime(log.now_ms))
    before, log.machine = log.machine, StateMachine()
    log.machine.load(before.dump())
    assert log.machine.memory.used == before.memory.used
    for left in (["early", "ahead"], ["ahead"], []):
        log.apply()
        assert log.actors() == left
        log.now_ms += 5_000
    assert log.machine.audit.size == 0


def test_routine_audit_entries_go_first_but_keep_a_part_of_the_log():
    log = Log(max_bytes=65_536, level=feature_levels.SUPPORTED_LEVEL)
    log.act("person", "cancelJob", job=1)
    for _ in range(70):
        log.act("admin", "revokeApiKey")
    for job in range(2, 200):
        log.act("program", "cancelJob", job=job)
    assert log.actors()[:71] == ["person", *["admin"] * 70]
    for job in range(2, 200):
        log.act("reader", "revealArguments", job=job)
    assert log.actors()[0] == "person"


def test_summary_of_dropped_audit_entries_is_bounded_and_lasts_as_long_as_they_would_have():
    log = Log(keep_ms=10_000, max_bytes=1, level=feature_levels.SUPPORTED_LEVEL)
    for number in range(50):
        log.act(f"key-{number}", queues=(f"queue-{number}",))
    log.now_ms -= 4_000
    log.apply(RewindLogTime(log.now_ms))
    before, log.machine = log.machine, StateMachine()
    log.machine.load(before.dump())
    assert log.machine.memory.used == before.memory.used
    log.now_ms += 9_999
    log.apply()
    (dropped,) = log.machine.audit.dropped.values()
    assert (dropped.count, dropped.actors, dropped.queues) == (50, None, None)
    log.now_ms += 1
    log.apply()
    assert (log.machine.audit.dropped, log.machine.audit.size) == ({}, 0)


@pytest.mark.parametrize(("level", "counted"), [(16, 30_000), (17, 32_000 // 32)])
def test_summaries_of_dropped_audit_entries_leave_room_for_jobs(level, counted):
    log = Log(level=level)
    log.apply(SetBudget(Budget(32_000)))
    for number in range(30):
        log.act("admin", f"action{number}")
    before, log.machine = log.machine, StateMachine()
    log.machine.load(before.dump())
    assert len(log.machine.audit.dropped) == 30
    assert log.machine.memory.used == before.memory.used == counted


@pytest.mark.parametrize("level", [15, feature_levels.SUPPORTED_LEVEL])
def test_restore_is_audited_with_the_times_of_the_backup_and_of_the_new_start(level):
    log = Log(level=level)
    log.machine = restored(backup_of(log.machine), generation=2)
    log.index, backup_ms = log.machine.applied_index, log.now_ms
    for _ in range(2):
        log.now_ms += 5_000
        log.apply(Lead("a", ClusterSettings()), RaiseLevel(level, feature_levels.SUPPORTED_LEVEL))
    assert [(one.action, one.time_ms, one.detail) for one in log.machine.audit.entries] == [
        ("restoreBackup", backup_ms, "index=1 generation=2"),
        ("startAfterRestore", backup_ms + 5_000, "index=1 generation=2"),
    ]
