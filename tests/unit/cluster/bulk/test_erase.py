"""Erasing finished jobs, on whole nodes in virtual time, through the public client."""

import asyncio
import logging
import struct
import zlib
from datetime import timedelta

import pytest
from msgspec.msgpack import encode
from msgspec.structs import replace

from support import personal_data
from support.archive.durable_runs import Run
from support.personal_data import HOURLY, ONCE, call, contains
from support.raft_harness import virtual
from timeball.client import (
    Conflict,
    Every,
    Failure,
    InvalidRequest,
    NewJob,
    NotFound,
    PermissionDenied,
)
from timeball.client.messages import (
    STORED_KEY,
    STORED_MARK,
    After,
    NewStep,
    NotificationCondition,
    NotificationJob,
    Reaction,
    Success,
)
from timeball.client.testing import VirtualCluster
from timeball.cluster.archive.commands import Export
from timeball.cluster.archive.storage import value_index
from timeball.cluster.history.erasing import matches
from timeball.cluster.state.features import erasures
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import operations

NAME, OTHER = "Ada1815", "Bob1900"
BY_NAME = {"args": {"customer": NAME}}


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch):
    monkeypatch.setattr(matches, "_PAGE", 3)
    monkeypatch.setattr(matches, "_PAGES", 2)


async def places_with(nodes, name=NAME):
    """Return the records of the state that have a name, and "archive" if an archive has it."""
    await nodes.complete()
    found = set()
    for node in nodes.nodes:
        state, copy = nodes.nodes[node].group.state, StateMachine()
        copy.load(state.dump())
        assert (copy.queues, copy.memory.used) == (state.queues, state.memory.used)
        sizes = [(one._store.finished_bytes, one._store.dead_bytes) for one in (state, copy)]
        assert sizes[0] == sizes[1]
        found.update(record for record in state.records() if name.encode() in record)
        await nodes.archive(node).caught_up()
        db = nodes.links[node].engine.writer._db
        for (table,) in db.execute(
            "SELECT name FROM sqlite_master WHERE type = 'table'"
        ).fetchall():
            cells = [cell for row in db.execute(f"SELECT * FROM {table}") for cell in row]
            if any(contains(x if type(x) is bytes else str(x).encode(), name) for x in cells):
                found.add("archive")
    return found


def named(erasure):
    return [(one.kind, one.id, one.state) for one in erasure.unfinished]


@pytest.mark.parametrize("keep", [2, 100], ids=["archived", "in memory"])
@virtual
async def test_erase_removes_every_copy_of_a_customers_values(history_nodes, keep, caplog):
    caplog.set_level(logging.INFO)
    nodes = history_nodes(keep=keep)
    client = await nodes.ready()
    for name in (OTHER, NAME):
        for plant in personal_data.KINDS:
            await plant(client, name)
    await nodes.run(2)
    await nodes.run(2, error="E")
    assert await places_with(nodes) > {"archive"}
    others = await client.erase_jobs(args={"customer": OTHER}, dry_run=True)
    found = await client.erase_jobs(**BY_NAME, dry_run=True)

    done = await client.erase_jobs(**BY_NAME)
    assert (sorted(done.erased), done.unfinished, done.warnings) == (sorted(found.erased), [], [])
    assert not await places_with(nodes)
    left = await client.erase_jobs(args={"customer": OTHER}, dry_run=True)
    assert sorted(left.erased) == sorted(others.erased)
    assert len(others.erased) == len(done.erased)
    events = nodes.nodes["a"].group.event_log._batches
    assert not any(f'"{NAME}'.encode() in batch.packed for batch in events)
    assert NAME not in caplog.text


@virtual
async def test_erase_by_id_takes_one_job_or_one_run_and_is_audited(history_nodes):
    nodes = history_nodes(keep=2)
    client = await nodes.ready()
    newest, kept, _, oldest = await nodes.run(4)
    schedule = (await client.create(queue="mail", schedule=HOURLY)).job_id
    runs = []
    for _ in range(2):
        await client.trigger_job(schedule)
        runs += await nodes.finish()
    done = await client.erase_jobs(oldest.split("-")[0], newest, runs[1])
    assert (done.erased, done.unfinished) == ([oldest, newest, runs[1]], [])
    for one in done.erased:
        with pytest.raises(NotFound):
            await client.execution(one)
    assert [(await client.execution(one)).state for one in (kept, runs[0])] == ["succeeded"] * 2
    entries = (await nodes.admin("GET", "/v1/audit?action=eraseJobs"))["entries"]
    assert [one["job_ids"] for one in entries[::-1]] == [[x.split("-")[0]] for x in done.erased]


@virtual
async def test_erase_names_what_is_unfinished_and_keeps_what_that_needs(history_nodes):
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    waiting = await client.create(queue="mail", payload=call(NAME), schedule=After(delay_ms=10**7))
    paused = (await client.create(queue="mail", payload=call(NAME), schedule=HOURLY)).job_id
    await client.pause_job(paused)
    steps = {"a": NewStep(queue="mail", payload=call(NAME)), "b": NewStep(queue="x", after=["a"])}
    workflow = (await client.create_workflow(steps)).workflow_id
    await nodes.finish()
    parents = []
    for _ in range(2):
        parents.append(parent := await Run.start(client, retry=ONCE))
        await parent.write("child", "call", job=NewJob(queue="mail", payload=call(NAME)))
        await nodes.finish()
    await parents[1].fail()
    ended = await Run.start(client, payload=call(NAME))
    orphan = (await ended.write("child", "call", job=NewJob(queue="x"))).checkpoint.child_id
    await ended.complete()

    done = await client.erase_jobs(**BY_NAME)
    assert done.erased == []
    assert set(named(done)) == {
        ("job", waiting.execution_id, "scheduled"),
        ("schedule", paused, "paused"),
        ("workflow", workflow, "running"),
        ("job", parents[0].id, "leased"),
        ("job", parents[1].id, "dead"),
        ("job", orphan, "scheduled"),
    }
    child = (await parents[0].write("child", "call", job=NewJob())).checkpoint.child_id
    ids = [waiting.execution_id, waiting.job_id, paused, workflow, child]
    assert (await nodes.admin("POST", "/v1/erasures", {"ids": ids}))["kept"] == ids
    assert (await client.erase_jobs(**BY_NAME, finished_after=0)).erased == []


@virtual
async def test_erase_names_a_run_that_waits_for_a_message_as_suspended(history_nodes):
    client = await history_nodes().ready()
    run = await Run.start(client, payload=call(NAME))
    await run.wait_for("approval", "receive")
    assert named(await client.erase_jobs(**BY_NAME)) == [("job", run.id, "suspended")]


@pytest.mark.parametrize("keep", [0, 100])
@virtual
async def test_erase_by_id_takes_a_reaction_or_names_it_if_unfinished(history_nodes, keep):
    nodes = history_nodes(keep=keep)
    client = await nodes.ready()
    await personal_data.with_a_reaction(client, NAME)
    [job] = await nodes.listed(client.search_executions(queue="mail"))
    assert len((await client.erase_jobs(job)).erased) == 2
    assert not await places_with(nodes)
    run = await Run.start(client, payload=call(NAME), on_end=Reaction("ended", "ops"))
    await run.complete()
    reaction = await Run.claim(client, "ops")
    assert named(await client.erase_jobs(run.id)) == [("job", reaction.id, "leased")]
    await reaction.complete()
    assert (await client.erase_jobs(reaction.id)).erased == [reaction.id]
    assert not await places_with(nodes)


@pytest.mark.parametrize("by", ["argument", "run"])
@pytest.mark.parametrize("keep", [1, 100])
@virtual
async def test_erase_takes_the_overdue_notification_that_quotes_a_run(history_nodes, keep, by):
    nodes = history_nodes(keep=keep)
    client = await nodes.ready()
    when = NotificationCondition("schedule_overdue", for_ms=1_000, schedules=("bill",))
    await client.put_notification_rule("overdue", when, NotificationJob(queue="ops"))
    payload = call(NAME if by == "argument" else OTHER)
    job = await client.put_job("bill", schedule=HOURLY, queue="mail", payload=payload, retry=ONCE)
    await client.trigger_job(job.job_id)
    run = await Run.claim(client)
    await client.fail([Failure(*run.hold, "Bounced", NAME)])
    await asyncio.sleep(40)
    (sent,) = (await client.claim(worker="w", queue="ops")).executions
    assert NAME in str(sent.payload)
    await client.complete([Success(sent.execution_id, sent.token)])
    if by == "argument":
        await client.cancel(job.job_id)
    await (client.erase_jobs(**BY_NAME) if by == "argument" else client.erase_jobs(run.hold[0]))
    assert not await places_with(nodes)


def django(*args, **more):
    fields = {"args": args, "kwargs": {}, "backend": "default", "enqueued_at": "", **more}
    return {"task": "t", "args": {"call": fields}}


@pytest.mark.parametrize("keep", [0, 100])
@virtual
async def test_erase_finds_positional_arguments_and_names_what_it_cannot_read(history_nodes, keep):
    nodes = history_nodes(keep=keep)
    client = await nodes.ready()
    order, large = {"customer": NAME}, "x" * 70_000
    stored = {STORED_KEY: STORED_MARK + bytes(32), "$bytes": 70_000}
    payloads = {
        "erased": [
            django(1, order, names=["shop", "order"]),
            django(large, order, names=["text", "order"]),
            {"task": "t", "args": {"order": order, "text": stored}},
        ],
        "uncertain": [
            django(order),
            django(order, names=["gift"]),
            {"task": "t", "args": {"mails": [{"order": order}]}},
            {"task": "t", "args": {"order": {"customer": OTHER, "replaces": {"order": order}}}},
            {"task": "t", "args": {"order": {"customer": NAME.swapcase()}}},
            {"task": "t", "args": {"order": order | {"text": large}}},
            {"task": "t", "args": {"order": stored}},
        ],
        "other": [
            django({"customer": OTHER}),
            {"task": "t", "args": {"order": {"customer": OTHER}, "text": stored}},
        ],
    }
    ids = {kind: set() for kind in payloads}
    for kind, listed in payloads.items():
        for payload in listed:
            job = operations.NewJob("mail", encode(payload))  # a client would need a store
            await nodes.apply(operations.CreateJobs("", [job]))
            created = await anext(client.search_executions(state="unfinished"))
            await client.cancel(created.job_id)
            ids[kind].add(created.execution_id)
    done = await client.erase_jobs(args={"order.customer": NAME}, dry_run=True)
    assert set(done.erased) == ids["erased"]
    assert {one.id for one in done.uncertain} == ids["uncertain"]


def fan_out():
    """Two customers' chains between two shared steps. Each step has a queue of its own."""
    after = {"start": [], "end": ["mail0", "mail1"]}
    steps = {}
    for number, name in enumerate((NAME, OTHER)):
        after |= {f"load{number}": ["start"], f"mail{number}": [f"load{number}"]}
        steps[f"load{number}"] = call(name)
    return {
        name: NewStep(queue=name, after=parents, payload=steps.get(name), retry=ONCE)
        for name, parents in after.items()
    }


@pytest.mark.parametrize("keep", [0, 100])
@virtual
async def test_erase_names_the_steps_that_follow_a_match(history_nodes, keep):
    nodes = history_nodes(keep=keep)
    client = await nodes.ready()
    await client.create_workflow(fan_out())
    order = ("start", "load0", "load1", "mail0", "mail1", "end")
    ids = {name: (await nodes.finish(queue=name))[0] for name in order}
    later = [one.id for one in (await client.erase_jobs(**BY_NAME)).uncertain]
    assert sorted(later) == sorted([ids["mail0"], ids["end"]])
    assert set((await client.erase_jobs(*later)).erased) >= set(later)


@pytest.mark.parametrize("failing", ["start", "load1", "mail0"])
@virtual
async def test_erase_keeps_a_failed_workflow_that_another_customer_needs(history_nodes, failing):
    nodes = history_nodes(keep=100)
    client = await nodes.ready()
    workflow = (await client.create_workflow(fan_out())).workflow_id
    runs = {"start": ["start"], "load1": ["start", "load0", "load1", "mail0"]}
    for name in runs.get(failing, ["start", "load0", "load1", "mail0", "mail1"]):
        await nodes.finish(queue=name, error="E" if name == failing else None)
    done = await client.erase_jobs(**BY_NAME)
    if failing == "mail0":
        assert (workflow in done.erased, done.unfinished) == (True, [])
    else:
        assert (done.erased, named(done)) == ([], [("workflow", workflow, "failed")])
        assert workflow in (await client.erase_jobs(workflow, dry_run=True)).erased
        await client.retry_workflow(workflow)
        await nodes.finish(queue=failing)


@virtual
async def test_no_repeated_request_runs_an_erased_job_again(history_nodes):
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    job = NewJob(queue="mail", payload=call(NAME), idempotency_key=f"chat-{NAME}")
    steps = {"a": NewStep(queue="mail", payload=call(NAME))}

    async def submit_all():
        await client.create(queue="mail", payload=call(NAME), idempotency_key=NAME)
        await client.create_workflow(steps, idempotency_key=NAME)
        await client.send_or_start(job, "hello", message_id="m1")

    await submit_all()
    await nodes.finish(3)
    state = nodes.nodes["a"].group.state
    before, in_progress = list(state.dump()), state.dump()
    await client.erase_jobs(**BY_NAME)
    assert list(in_progress) == before
    assert not await places_with(nodes)
    await nodes.snapshot("a")
    await nodes.pass_ms(3_600_000)  # receipts have expired
    await submit_all()
    assert (await client.claim(worker="w", queue="mail", wait_ms=100)).executions == []


@pytest.mark.parametrize("keep", [0, 100])
@virtual
async def test_a_parent_never_calls_an_erased_child_again(history_nodes, keep):
    nodes = history_nodes(keep=keep)
    client = await nodes.ready()
    parent = await Run.start(client, retry=ONCE)
    await parent.write("child", "call", job=NewJob(queue="mail", retry=ONCE))
    [child] = await nodes.finish(error=NAME)
    await client.fail([Failure(*parent.hold, "ChildFailed", NAME, output=NAME)])
    await nodes.admin("POST", "/v1/erasures", {"ids": [child]})
    assert not await places_with(nodes)
    with pytest.raises(Conflict, match="was erased"):
        await client.continue_execution(parent.id)
    await client.replay([parent.id])
    assert (await Run.claim(client)).stored["child"].error.error_type == "ChildErased"
    assert (await client.claim(worker="w", queue="mail", wait_ms=100)).executions == []


@virtual
async def test_a_wait_for_an_erased_job_ends(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    [erased] = await nodes.run()
    await client.erase_jobs(erased)
    waiter = await Run.start(client)
    assert (await waiter.write("wait", "call", awaited_id=erased)).checkpoint.status == "failed"


@pytest.mark.parametrize("learns_from", ["log", "snapshot alone", "peers' archives"])
@virtual
async def test_a_node_that_was_down_erases_and_brings_nothing_back(
    history_nodes, monkeypatch, learns_from
):
    nodes = history_nodes("abc", keep=1)
    client = await nodes.ready()
    await personal_data.succeeded(client, NAME)
    parent = await personal_data.child_of_a_shared_parent(client, NAME)
    [*_, unrelated] = await nodes.run(3)
    assert "archive" in await places_with(nodes)
    absent = nodes.others(await nodes.serving())[0]
    nodes.kill(absent)
    assert len((await client.erase_jobs(**BY_NAME)).erased) == 2
    if learns_from == "peers' archives":
        monkeypatch.setattr(erasures, "_MAX_BYTES", 0)
        await client.erase_jobs(unrelated)
    if learns_from != "log":
        await nodes.compact()
    for name in list(nodes.nodes) if learns_from == "snapshot alone" else ():
        nodes.kill(name)  # their archives are lost, so they copy all from the absent node
        nodes.file(name).unlink()
        await nodes.start(name)
    await nodes.start(absent)
    await asyncio.sleep(30)
    assert not await places_with(nodes)
    for name in "abc":
        assert (await nodes.client(name).execution(parent)).result == "done"


@virtual
async def test_an_archive_refuses_the_erased_rows_of_a_peer_that_lags(history_nodes):
    nodes = history_nodes("abc", keep=0)
    client = await nodes.ready()
    await personal_data.succeeded(client, NAME)
    await places_with(nodes)
    leader = await nodes.serving()
    behind, wiped = nodes.others(leader)
    stale = await nodes.archive(behind).export(Export(0, 2**62))
    await client.erase_jobs(**BY_NAME)
    await nodes.compact()

    async def answer(question):
        return replace(stale, after=question.after, through=question.through)

    nodes.archive(behind)._peers._answer = leader.group.archive._peers._answer = answer
    nodes.wipe(wiped)
    await nodes.start(wiped)
    await nodes.wait(lambda: nodes.archive(wiped).storage.summary.adopting is not None)
    assert await nodes.found(wiped) == []


@virtual
async def test_erase_removes_the_hashes_of_values_from_the_index(history_nodes, monkeypatch):
    monkeypatch.setattr(value_index, "SHARD_BLOCKS", 3)
    nodes = history_nodes()
    client = await nodes.ready()
    for name in (OTHER, NAME, OTHER, OTHER):
        await nodes.run(130, batch=130, payload=call(name))
        await nodes.archive().caught_up()
    db, entry = nodes.links["a"].engine.writer._db, zlib.crc32(NAME.lower().encode())
    sql, needle = (
        "SELECT count(*) FROM buckets WHERE instr(entries, ?)",
        struct.pack("<I", entry)[1:],
    )
    assert db.execute(sql, (needle,)).fetchone() == (1,)
    monkeypatch.undo()
    await client.erase_jobs(**BY_NAME)
    assert len(await nodes.listed(client.search_executions(args={"customer": OTHER}))) == 390
    assert db.execute(sql, (needle,)).fetchone() == (0,)


@virtual
async def test_erase_says_that_its_search_was_incomplete(history_nodes):
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    await personal_data.succeeded(client, NAME)
    await nodes.compact()
    nodes.kill("a")
    nodes.file().unlink()
    await nodes.start()
    await nodes.complete()
    [warning] = (await client.erase_jobs(**BY_NAME)).warnings
    assert warning.startswith("the search was incomplete: some executions")


@virtual
async def test_erase_refuses_bad_input_and_keys_that_are_no_admins(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    [ended] = await nodes.run()
    for ids, filters in (
        ((), {}),
        ((ended,), {"queue": "mail"}),
        (("customer",), {}),
        ((), {"query": " "}),
        ((), {"query": "state:finished"}),
        ((), {"query": "queue:mail state:running"}),
    ):
        with pytest.raises(InvalidRequest):
            await client.erase_jobs(*ids, **filters)
    for key in (
        await nodes.create_key("operator", "operate"),
        await nodes.create_key("team", "admin", queues=["mail"]),
    ):
        with pytest.raises(PermissionDenied):
            await nodes.client(key=key).erase_jobs(ended)
    assert (await client.execution(ended)).state == "succeeded"


@pytest.mark.parametrize("by", [BY_NAME, {"tag": NAME}], ids=["step", "tag"])
async def test_erase_finds_the_record_of_a_schedule_whose_history_has_expired(by):
    async with VirtualCluster() as cluster:
        client, state = cluster.client(), cluster._node.group.state
        for place, name in enumerate([OTHER] * 4 + [NAME]):
            steps = {"send": NewStep(queue="mail", payload=call(name))}
            for until in (None, cluster.now + timedelta(days=300)):
                schedule = Every(months=12, until=until)
                await client.put_job(f"s{place}", schedule=schedule, steps=steps, tags=[name])
        for _ in range(2):
            await cluster.advance(days=100)
            await client.create(queue="other")
        before = cluster.now - timedelta(days=250)
        assert (await client.erase_jobs(**by, created_before=before)).erased == []
        done = await client.erase_jobs(**by)
        assert not [record for record in state.records() if NAME.encode() in record]
        assert (len(done.erased), done.uncertain, len(state.ended_schedules.by_id)) == (1, [], 4)
