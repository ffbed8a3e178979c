"""Declarations in the replicated state: races, limits, failover and API keys."""

import asyncio

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual
from timeball.cluster.state.features import declarations
from timeball.cluster.state.schema.declarations import REMOVED, Declaration
from timeball.cluster.state.schema.definitions import Every, Timetable
from timeball.cluster.state.schema.operations import DeclareJob, NewJob
from timeball.cluster.state.schema.results import ChangeStatus

PATH = "/v1/schedules/declare"


def body(version, queue="q", **flags):
    job = {"queue": queue, "schedule": {"type": "every", "interval_ms": version * 3_600_000}}
    declared = {"name": f"{queue}.t", "module": "m", "fingerprint": str(version), "job": job}
    return {"jobs": [declared], "modules": ["m"], **flags}


def statuses(response):
    return [result["status"] for result in response["results"]]


def operation(name, fingerprint, expected=None, job_id=0):
    job = NewJob("q", b"\xc0", timetable=Timetable((Every(60_000, 0),)))
    return DeclareJob(
        Declaration(name, "q", "m", fingerprint), job if fingerprint else None, expected, job_id
    )


@virtual
async def test_declaration_based_on_outdated_state_is_not_applied():
    group = (await (await AuthNodes().start()).serving()).group
    job = (await group.commit.propose(operation("n", "a"))).job
    await group.commit.propose(operation("n", "b", "a", job))
    for stale in ("c", REMOVED):
        result = await group.commit.propose(operation("n", stale, "a", job))
        assert result.status is ChangeStatus.OTHER_VERSION
    assert group.state.declarations.get("n") == Declaration("n", "q", "m", "b", ("a",))


@virtual
async def test_full_declaration_table_evicts_only_names_without_a_job(monkeypatch):
    monkeypatch.setattr(declarations, "MAX_DECLARATIONS", 2)
    group = (await (await AuthNodes().start()).serving()).group
    propose = group.commit.propose
    await propose(operation("one", "a"))
    job = (await propose(operation("two", "a"))).job
    assert (await propose(operation("three", "a"))).status is ChangeStatus.FULL
    await propose(operation("two", REMOVED, "a", job))
    assert (await propose(operation("three", "a"))).status is ChangeStatus.CREATED
    assert [each.name for each in group.state.declarations] == ["one", "three"]


@virtual
async def test_new_leader_rejects_declarations_from_older_code_as_superseded():
    nodes = await AuthNodes("abc").start()
    await nodes.admin("POST", PATH, body(1))
    await nodes.admin("POST", PATH, body(2))
    await asyncio.sleep(125)
    nodes.kill(next(name for name, node in nodes.nodes.items() if node.group.serving))
    await asyncio.sleep(3)
    assert statuses(await nodes.admin("POST", PATH, body(1))) == ["superseded"]


@virtual
async def test_api_key_declares_only_what_its_role_and_queues_allow():
    nodes = await AuthNodes().start()
    work = await nodes.create_key("work", "work")
    limited = await nodes.create_key("limited", "submit", queues=["mine"])
    (refused,) = (await nodes.ask(work, "POST", PATH, body(1))).body["results"]
    assert (refused["status"], "`submit`" in refused["detail"]) == ("refused", True)
    await nodes.admin("POST", PATH, body(1))
    assert statuses((await nodes.ask(work, "POST", PATH, body(1))).body) == ["unchanged"]
    assert (await nodes.ask(work, "POST", PATH, {"modules": ["m"], "prune": True})).status == 403
    pruned = await nodes.ask(limited, "POST", PATH, body(1, "mine", prune=True))
    assert statuses(pruned.body) == ["created"]


@virtual
async def test_declaration_with_an_invalid_name_among_its_queues_is_rejected():
    nodes = await AuthNodes().start()
    reply = await nodes.ask(ADMIN, "POST", PATH, body(1, queues=["q*"]))
    assert (reply.status, reply.body["errors"][0]["field"]) == (400, "queues[0]")
