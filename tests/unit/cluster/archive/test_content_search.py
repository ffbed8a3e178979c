"""Search by content, through the client: in memory, in the archive, and without one."""

from datetime import UTC, datetime

import pytest

from support.raft_harness import virtual
from timeball.client import After, Cron, Failure, InvalidRequest, NewJob, Retry
from timeball.client.messages import DeclaredTask, TaskDeclarations, TaskDefinition
from timeball.cluster.archive.storage import reader, value_index
from timeball.cluster.history import memory
from timeball.cluster.search import pending

LATER = After(delay_ms=10**9)
ORDER = {
    "order": 1042,
    "code": "1043",
    "customer": {"id": 7, "name": "Jane Doe"},
    "items": [{"sku": "A-1"}, {"sku": "Ü-2"}],
    "price": 19.9,
    "paid": True,
    "note": 'say "hi", \\o/',
    "at": datetime(2030, 1, 2, tzinfo=UTC),
    "card": {"number": "4242-4242"},
}
KEYS = {"idempotency_key": "Idem-1", "partition_key": "part-1", "concurrency_key": "conc-1"}
KEYS["tenant"] = "Org-1"
FOUND_BY = [
    *("tenant:Org-1", "org-1"),
    *("order=1042", 'order="1042"', "1042", "code=1043", "customer.id=7", "ORDER=1042 paid=true"),
    *("items.sku=a-1", "items.sku=ü-2", "price=19.90", "19.9", "at=2030-01-02T00:00:00Z"),
    *('customer.name="jane doe"', "Jane Doe", r'note="say \"hi\", \\o/"', "order=1042, code=1043"),
    *("eu", "tag:eu", "idem-1", "part-1", "key:conc-1", "partition_key:part-1"),
    *("idempotency_key:Idem-1", "charge 1042", "task:billing.charge 1042 queue:mail"),
]
NOT_FOUND_BY = [
    *("order=104", "order=1043", "id=7", "customer=7", "order=1042 code=1", "Jane", "key:eu"),
    *("partition_key:conc-1", "1042 queue:other", "error:1042", "order=", "order"),
    *("tenant:org-1", "tenant:part-1"),
    *("4242-4242", "card.number=4242-4242", "card=***"),
]


def call(sensitive=(), **args):
    return {"task": "billing.charge", "args": args} | (
        {"sensitive": sensitive} if sensitive else {}
    )


async def found(client, query=None, **filters):
    return [one.execution_id async for one in client.search_executions(query, **filters)]


@pytest.mark.filterwarnings("ignore::timeball.client.IncompleteHistoryWarning")
@pytest.mark.parametrize("where", ["pending", "fresh", "shard", "no archive"])
@pytest.mark.slow
@virtual
async def test_execution_is_found_by_its_content_but_not_by_a_sensitive_argument(
    history_nodes, monkeypatch, where
):
    if where == "shard":
        monkeypatch.setattr(value_index, "SHARD_ENTRIES", 1)
    nodes = history_nodes(archive="enabled = false" if where == "no archive" else "")
    client = await nodes.ready()
    await nodes.run(payload=call(order=1))
    job = await client.create(queue="mail", payload=call(["card"], **ORDER), tags=["eu"], **KEYS)
    if where != "pending":
        await nodes.finish()
    await client.create(queue="mail", payload=call(order=2), schedule=LATER)
    for query in [*FOUND_BY, job.job_id, job.execution_id, f"id:{job.execution_id}"]:
        assert await found(client, query) == [job.execution_id], query
    for query in NOT_FOUND_BY:
        assert await found(client, query) == [], query
    arguments = {name: value for name, value in ORDER.items() if name != "card"}
    for filters in ({"args": arguments}, {"text": "order=1042 eu"}, KEYS):
        assert await found(client, **filters) == [job.execution_id], filters
    [one] = (await client.search_page("1042")).executions
    assert (one.payload["args"]["card"], one.payload["args"]["order"]) == ("***", 1042)
    assert one.summary.startswith('order=1042, code="1043", customer={id=7, name="Jane Doe"}, ')


@pytest.mark.parametrize("is_archived", [False, True])
@virtual
async def test_search_does_not_match_an_argument_that_is_declared_sensitive_later(
    history_nodes, is_archived
):
    nodes = history_nodes()
    client = await nodes.ready()
    job = await client.create(queue="mail", payload=call(**ORDER))
    if is_archived:
        await nodes.finish()
    assert await found(client, "4242-4242") == [job.execution_id]
    task = DeclaredTask("billing.charge", "mail", "1", "", TaskDefinition(sensitive=("card",)))
    await client.declare_tasks(TaskDeclarations((task,)))
    for query in ("4242-4242", "card.number=4242-4242"):
        assert await found(client, query) == []
    [one] = (await client.search_page("1042")).executions
    assert one.payload["args"]["card"] == "***"


@virtual
async def test_search_lists_every_state_once_with_any_page_size(history_nodes):
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    payload = {"order": 5}
    done, dead = await nodes.run(3, payload=payload), await nodes.run(2, payload=payload, error="E")
    running = await client.create(queue="mail", payload=payload)
    await client.claim(worker="w", queue="mail", wait_ms=99)
    nightly = await client.put_job(
        "nightly", queue="q", payload=payload, schedule=Cron("0 0 1 1 *")
    )
    unfinished = [*await found(client, "nightly"), running.execution_id]
    assert unfinished[0].startswith(nightly.job_id)
    for size in (1, 2, 3, 100):
        assert await found(client, "order=5", page_size=size) == unfinished + dead + done
    assert await found(client, "order=5 state:dead") == dead
    assert await found(client, "order=5", state="unfinished") == unfinished
    assert await found(client, "order=5", finished_after=1) == await found(client) == dead + done
    assert {one.summary async for one in client.executions()} == {"order=5"}
    assert {one.summary async for one in client.dead()} == {"order=5"}


@virtual
async def test_index_of_unfinished_jobs_follows_edits_failures_and_replays(history_nodes):
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    dead = (await nodes.run(3, error="Gone", queue="old", payload={"order": 3}))[-1]
    edited = await client.create(queue="later", payload={"order": 1}, schedule=LATER)
    failing = await client.create(queue="mail", retry=Retry(initial_ms=1_000))
    assert await found(client, "order=1") == [edited.execution_id]
    await client.update_job(edited.job_id, payload={"order": 2})
    assert (await found(client, "order=1"), await found(client, "2")) == ([], [edited.execution_id])
    [lease] = (await client.claim(worker="w", queue="mail", wait_ms=99)).executions
    message = "x " * 200 + "Connection refused: status=500"
    await client.fail([Failure(lease.execution_id, lease.token, "smtplib.SMTPError", message)])
    await client.replay([dead])
    assert await found(client, "order=3", state="unfinished") == [dead]
    for _ in ("waiting for a retry", "succeeded"):
        for query in ("refused connection", '"refused:"', "error:smtperror", "500 - refused"):
            assert await found(client, query) == [failing.execution_id], query
        assert await found(client, text="status=500") == [failing.execution_id]
        assert await found(client, "connection reset") == []
        if (await client.execution(failing.execution_id)).state == "retry":
            await nodes.finish()


@pytest.mark.parametrize(("keep", "error"), [(0, None), (0, "Gone"), (5, None)])
@virtual
async def test_searched_nodes_survive_jobs_that_end_and_leave_memory_in_one_entry(
    history_nodes, caplog, keep, error
):
    nodes = history_nodes("abc", keep=keep)
    client = await nodes.ready()
    await client.create_many([NewJob(queue="mail", payload={"order": 1}, retry=Retry(1))] * 20)
    await nodes.settled()
    for name in "abc":
        assert len(await found(nodes.client(name), "order=1")) == 20
    await nodes.finish(20, error=error)
    assert [node.group.halt_reason for node in nodes.nodes.values()] == [None] * 3
    assert "derived view failed" not in caplog.text
    assert await found(client, "order=1", state="unfinished") == []
    assert len(await found(client, "order=1")) == 20


@virtual
async def test_value_among_too_many_to_index_is_still_found(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    payload = {"ids": list(range(100_000, 102_000)), "body": "x" * 30_000}
    [done] = await nodes.run(payload=payload)
    waiting = await client.create(queue="mail", payload=payload, schedule=LATER)
    for query in ("ids=101999", "101999"):
        assert await found(client, query) == [waiting.execution_id, done]


@pytest.mark.parametrize("limit", [(memory, "MAX_INDEXED"), (pending, "MAX_BYTES")])
@pytest.mark.slow
@virtual
async def test_search_that_must_scan_says_how_far_it_got_and_resumes(
    history_nodes, monkeypatch, limit
):
    nodes = history_nodes()
    client = await nodes.ready()
    [done] = await nodes.run(payload={"a": 1, "b": 1})
    for _ in range(3):  # every block has both values, but no row has
        await nodes.run(1, payload={"a": 1}, error="E")
        await client.create_many([NewJob(queue="mail", payload={"b": 1})] * 64)
        await client.create_many([NewJob(queue="mail", payload={"a": 1})] * 64)
        await nodes.finish(128)
        await nodes.archive().caught_up()
    waiting = await client.create(queue="mail", payload={"a": 1, "b": 1}, schedule=LATER)
    await client.create_many([NewJob(queue="mail", payload=0, schedule=LATER)] * 100)
    monkeypatch.setattr(*limit, 0)
    monkeypatch.setattr(memory, "MAX_MATCHED", 60)
    monkeypatch.setattr(reader, "MAX_DECODED", 1)
    pages = [await client.search_page("a=1 b=1")]
    while pages[-1].cursor:
        pages.append(await client.search_page("a=1 b=1", cursor=pages[-1].cursor))
    matches = [one.execution_id for page in pages for one in page.executions]
    assert (matches, pages[0].executions) == ([waiting.execution_id, done], [])
    *steps, last = [page.progress for page in pages]
    assert (steps[0].among, steps[-1].among, last) == ("unfinished", "finished", None)
    assert all(step.reached_at in step.detail for step in steps)


@virtual
async def test_index_of_unfinished_jobs_spares_the_scan_and_is_dropped_when_unused(
    history_nodes, monkeypatch
):
    nodes = history_nodes()
    client = await nodes.ready()
    index = nodes.nodes["a"].group.services.pending_index
    jobs = [NewJob(queue="mail", payload=call(order=n), schedule=LATER) for n in range(600)]
    created = await client.create_many(jobs)
    assert index.size == 0
    monkeypatch.setattr(memory, "MAX_MATCHED", 70)
    for number in (0, 300, 599):
        page = await client.search_page(args={"order": number})
        assert [one.execution_id for one in page.executions] == [created[number].execution_id]
        assert page.cursor is None
    assert 0 < index.size < 600 * 25
    monkeypatch.setattr(pending, "KEEP_MS", -1)
    await client.create(queue="mail")
    assert index.size == 0


@virtual
async def test_search_and_names_show_only_the_queues_of_the_key(history_nodes):
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    mine = await nodes.run(payload=call(order=1))
    await nodes.run(queue="secret-old", task="old.recharge", payload=1)
    await nodes.run(2, queue="other", task="x", payload=9)
    await client.create(queue="secret", task="charge.secret", payload=1, schedule=LATER)
    limited = nodes.client(key=await nodes.create_key("limited", "read", queues=["mail"]))
    assert (await found(limited, "1"), len(await found(client, "1"))) == (mine, 3)
    names = await client.names("CHARGE")
    assert names.tasks == ["charge.secret", "billing.charge", "old.recharge"]
    names = await client.names("secr", limit=1)
    assert (names.queues, names.truncated) == (["secret"], True)
    for names in (await limited.names(), await client.names(queue="mail")):
        assert (names.tasks, names.queues, names.truncated) == (["billing.charge"], ["mail"], False)


@virtual
async def test_a_list_of_ids_finds_any_of_them_in_every_state(history_nodes):
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    ended = await nodes.run(4)
    waiting = [(await client.create(queue="other", schedule=LATER)).execution_id for _ in range(2)]
    query = f"id:{ended[0]},{ended[3]},{waiting[0].split('-')[0]}"
    assert await found(client, query) == [waiting[0], ended[0], ended[3]]
    assert await found(client, f"{query} mail") == [ended[0], ended[3]]


@virtual
async def test_invalid_query_is_explained(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    for hint, query, filters in [
        ("two different values", "task:a", {"task": "b"}),
        ("for an argument, write id=", "id:abc", {}),
        ("only one `id:`", "id:1,2 id:3,4", {}),
        ("needs a word", "error:-", {}),
        ("expected one of any", "state:failed", {}),
        ("more than 32 terms", "a " * 33, {}),
        ("longer than 2000", "a" * 2_001, {}),
        ("expected a mapping", None, {"args": "order=1"}),
        ("expected a name and a value", None, {"args": {"order": []}}),
    ]:
        with pytest.raises(InvalidRequest, match=hint):
            await client.search_page(query, **filters)
    for query in ('"', 'a="b', "=", ",", "error: x", "\0", "a=\\", "9" * 30, '""', ""):
        assert await found(client, query) == [], query


@virtual
async def test_search_that_finds_nothing_suggests_the_syntax_that_was_meant(history_nodes):
    client = await history_nodes().ready()
    job = await client.create(queue="mail", payload=call(**ORDER), schedule=LATER)
    for typed, meant in {
        **dict.fromkeys(("order 1042", "order: 1042", "order = 1042", "order #1042"), "order=1042"),
        "charge order 1042 queue:mail": "charge order=1042 queue:mail",
        'customer.name "Jane Doe"': 'customer.name="Jane Doe"',
        "queue=mail state scheduled": "queue:mail state:scheduled",
    }.items():
        page = await client.search_page(typed)
        assert (page.executions, page.suggestion) == ([], meant)
        assert await found(client, meant) == [job.execution_id]
    for typed in ("Jane Doe", "order=7", '"order 7"', "7 8", "id:7", "task:other"):
        assert (await client.search_page(typed)).suggestion is None


@virtual
async def test_index_of_unfinished_jobs_is_given_up_early_if_it_cannot_hold_them(
    history_nodes, monkeypatch
):
    monkeypatch.setattr(pending, "_SPARE_JOBS", 100)
    monkeypatch.setattr(pending, "_STEP_JOBS", 32)
    monkeypatch.setattr(pending, "MAX_BYTES", 12_000)
    nodes = history_nodes()
    client = await nodes.ready()
    jobs = [
        NewJob(queue="mail", payload=call(user=n, seat=n + 5_000), schedule=LATER)
        for n in range(1_000)
    ]
    created = await client.create_many(jobs)
    assert await found(client, "user=7") == [created[7].execution_id]
    assert 0 < nodes.nodes["a"].group.services.pending_index.size < 8_000
