"""The audit log: what an entry says, who sees it, and how long it is kept."""

from __future__ import annotations

import asyncio

import pytest

from support.auth_nodes import ADMIN, HOURLY, AuthNodes
from support.raft_harness import virtual
from timeball.client.errors import Conflict
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.audit import AuditNote, AuditRetention
from timeball.cluster.state.schema.operations import (
    Audited,
    RaiseLevel,
    RewindLogTime,
    SetBudget,
    encode_entry,
)
from timeball.cluster.state.schema.settings import Budget

CARD = "4242-4242"
CALL = {"task": "charge", "args": {"card": CARD}, "sensitive": ["card"]}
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
    assert [one["detail"] for one in await entries(nodes)] == ["queues dry_run=false"]


@virtual
async def test_sensitive_argument_is_revealed_only_with_an_audit_entry():
    nodes = await AuthNodes().start()
    job, plain = await create(nodes, payload=CALL), await create(nodes, payload=CARD)
    steps = {"queue": "mail", "schedule": HOURLY, "steps": {"a": {"queue": "a", "payload": CALL}}}
    named = await nodes.admin("PUT", "/v1/jobs/by-name/nightly", steps)
    await nodes.admin("GET", f"/v1/jobs/{plain['job_id']}")
    for path in (f"/v1/jobs/{job['job_id']}", "/v1/jobs/by-name/nightly"):
        before = await entries(nodes, "action=reveal")
        assert CARD not in repr(await nodes.admin("GET", path, prefer="sensitive=masked"))
        assert await entries(nodes, "action=reveal") == before
        for _ in range(2):
            assert CARD in repr(await nodes.admin("GET", path))
    found = [(one["actor"], one["job_ids"]) for one in await entries(nodes, "action=reveal")]
    assert found == [("root", [named["job_id"]]), ("root", [job["job_id"]])]


@virtual
async def test_audit_log_is_refused_below_its_feature_level(monkeypatch):
    nodes = await AuthNodes().start()
    monkeypatch.setattr(feature_levels, "AUDIT_LOG", feature_levels.SUPPORTED_LEVEL + 1)
    await nodes.client().pause_queue("mail")
    assert not (await nodes.serving()).group.state.audit.entries
    with pytest.raises(Conflict, match="audit log"):
        await anext(nodes.client().audit_log())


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


class Log:
    """A state machine that gets entries of actions outside the log."""

    def __init__(self, keep_ms=10**9, max_bytes=10**9):
        self.machine, self.index, self.now_ms = StateMachine(), 0, 1_000_000
        self.note = AuditNote(AuditRetention(keep_ms, max_bytes))
        self.apply(RaiseLevel(1, 14))

    def apply(self, *operations):
        self.index += 1
        assert self.machine.apply(self.index, encode_entry(self.now_ms, operations)).halt is None

    def act(self, actor):
        self.apply(Audited(actor, "takeBackup", note=self.note))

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
