"""The archive's index of values: its migration, its retention, and what it may never miss."""

import sqlite3
from contextlib import closing
from datetime import UTC, datetime

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from support.archive.nodes import DAY_MS
from support.raft_harness import virtual
from timeball.bench.archive import content
from timeball.client import Failure
from timeball.cluster.archive import commands, rows
from timeball.cluster.archive.queries import Filter
from timeball.cluster.archive.storage import database, index_budget, reader, value_index, writer
from timeball.cluster.archive.storage.engine import StorageEngine
from timeball.cluster.history.search_text import parse_search
from timeball.cluster.search import hashing
from timeball.cluster.search.arguments import masked_payload
from timeball.cluster.search.summaries import summarize
from timeball.cluster.search.terms import Content, Matcher, Term, text_of

NOW_MS = 1_800_000_000_000
SIZE = 240
TABLES = ("indexed", "fresh", "shards", "buckets")
pack = msgspec.msgpack.encode


@pytest.fixture
def engine(tmp_path, monkeypatch):
    """An archive of 24 blocks, in shards of 10."""
    monkeypatch.setattr(writer, "SEGMENT_ROWS", 10)
    monkeypatch.setattr(writer, "TAIL_ROWS", 1)
    monkeypatch.setattr(writer, "_INDEX_STEP", 5)
    monkeypatch.setattr(value_index, "SHARD_BLOCKS", 10)
    with closing(StorageEngine()) as engine:
        reopen(engine, tmp_path)
        engine.change(write_of_single_rows())
        settle(engine)
        yield engine


def write_of_single_rows(**fields):
    [write] = content.writes(SIZE, NOW_MS)
    chunks = [rows.encode_rows(rows.decode_items(chunk)) for chunk in write.chunks]
    return msgspec.structs.replace(write, chunks=chunks, **fields)


def reopen(engine, directory, sql=""):
    engine.close()
    if sql:
        with closing(sqlite3.connect(directory / database.FILE_NAME)) as db:
            db.executescript(sql)
    return engine.change(commands.Open(str(directory), commands.RetentionPolicy(DAY_MS, 10**9, 0)))


def settle(engine, now_ms=0):
    while engine.change(commands.Write(0, 0, 0, 0, now_ms=now_ms)).busy:
        pass


def counts(directory):
    with closing(sqlite3.connect(directory / database.FILE_NAME)) as db:
        return [database.scalar(db, f"SELECT count(*) FROM {table}") for table in TABLES]


def pages(engine, number):
    wanted = Filter(content=parse_search({"q": f"order={content.FIRST_ORDER + number}"}).content)
    found = [engine.read(commands.Search(wanted, None, 10))]
    while found[-1].next_after is not None:
        found.append(engine.read(commands.Search(wanted, found[-1].next_after, 10)))
    return found


def matches(engine, number):
    return sum(len(page.rows) for page in pages(engine, number))


WITHOUT_INDEX = "DROP TRIGGER block_to_index; DROP TRIGGER block_to_forget;" + "".join(
    f"DROP TABLE {table};" for table in TABLES
)


def test_archive_without_an_index_is_searchable_at_once_and_indexed_in_steps(
    engine, tmp_path, monkeypatch
):
    monkeypatch.setattr(reader, "MAX_DECODED", 2)
    assert reopen(engine, tmp_path, WITHOUT_INDEX).busy
    *steps, _ = pages(engine, 0)
    assert steps
    assert all(page.indexing and page.reached_ms == NOW_MS for page in steps)
    assert [matches(engine, number) for number in (0, 100, SIZE - 1, SIZE)] == [1, 1, 1, 0]
    assert reopen(engine, tmp_path).busy
    settle(engine)
    for number in range(0, SIZE, 7):
        assert [len(page.rows) for page in pages(engine, number)] == [1]


class Clocks:
    now_s = cpu_s = 0.0


@pytest.fixture
def paced(tmp_path, monkeypatch):
    """Clocks, and an empty archive whose blocks have 10 rows and take 4 ms each to index."""
    monkeypatch.setattr(writer, "SEGMENT_ROWS", 10)
    monkeypatch.setattr(writer, "TAIL_ROWS", 1)
    monkeypatch.setattr(value_index, "SHARD_BLOCKS", 10)
    clocks, add = Clocks(), value_index.ValueIndex.add

    def costly_add(*arguments):
        clocks.cpu_s += 0.004
        add(*arguments)

    monkeypatch.setattr(value_index.ValueIndex, "add", costly_add)
    budget = index_budget.TimedIndexBudget(lambda: clocks.now_s, lambda: clocks.cpu_s)
    with closing(StorageEngine(budget)) as engine:
        reopen(engine, tmp_path / "paced")
        yield clocks, engine


def indexed_blocks(directory):
    with closing(sqlite3.connect(directory / database.FILE_NAME)) as db:
        return database.scalar(db, "SELECT count(*) FROM indexed WHERE shard >= 0")


def sizes(directory):
    with closing(sqlite3.connect(directory / database.FILE_NAME)) as db:
        return [db.execute(f"SELECT bytes FROM {one}").fetchall() for one in ("blocks", "usage")]


def test_busy_archive_is_indexed_once_it_is_searched_and_searches_miss_nothing(
    engine, paced, tmp_path
):
    clocks, archive = paced
    clocks.now_s += 2
    assert not archive.change(write_of_single_rows()).busy  # it does not poll while it waits
    assert indexed_blocks(tmp_path / "paced") == 2
    assert [matches(archive, number) for number in (0, 100, SIZE - 1, SIZE)] == [1, 1, 1, 0]
    clocks.now_s += 1
    settle(archive)
    assert counts(tmp_path / "paced")[:3] == [24, 4, 2]
    assert sizes(tmp_path / "paced") == sizes(tmp_path)


def test_archive_that_is_never_searched_is_indexed_slowly(paced, tmp_path):
    clocks, archive = paced
    archive.change(write_of_single_rows())
    for _ in range(37):
        assert indexed_blocks(tmp_path / "paced") < 24
        clocks.now_s += 1
        settle(archive)
    assert indexed_blocks(tmp_path / "paced") == 24


@pytest.mark.parametrize(
    ("seconds", "behind", "indexed"),
    [(1, False, 24), (1, True, 0), (2, False, 2)],
    ids=["after a search", "archive behind", "long after a search"],
)
def test_search_speeds_indexing_up_for_a_while(
    paced, tmp_path, seconds, behind, indexed, monkeypatch
):
    monkeypatch.setattr(index_budget, "SEARCHED_S", 1.5)
    clocks, archive = paced
    assert matches(archive, 0) == 0
    clocks.now_s += seconds
    archive.change(write_of_single_rows(behind=behind))
    assert indexed_blocks(tmp_path / "paced") == indexed


def test_damaged_block_does_not_stop_the_migration(engine, tmp_path):
    damage = "UPDATE contents SET rows = x'00' WHERE id = (SELECT max(id) FROM blocks)"
    assert reopen(engine, tmp_path, WITHOUT_INDEX + damage).executions == SIZE
    settle(engine)
    failure = engine.read(commands.Search(Filter(content=((Term(values=("x",)),),)), None, 1))
    assert engine.change(commands.Repair(failure.block)).executions == SIZE - 10
    assert matches(engine, 0) == 1


def test_retention_deletes_the_index_entries(engine, tmp_path):
    assert counts(tmp_path)[:3] == [24, 4, 2]
    settle(engine, NOW_MS + 2 * DAY_MS)
    assert counts(tmp_path) == [0, 0, 0, 0]


def test_index_catches_up_with_what_an_earlier_release_deleted_and_wrote(engine, tmp_path):
    reopen(
        engine,
        tmp_path,
        """CREATE TEMP TABLE kept AS SELECT * FROM blocks ORDER BY id LIMIT 1 OFFSET 19;
        DELETE FROM blocks WHERE id IN (SELECT id FROM blocks ORDER BY id LIMIT 19 OFFSET 1);
        INSERT INTO blocks SELECT * FROM kept;""",
    )
    assert counts(tmp_path) == [6, 6, 0, 0]
    assert [matches(engine, number) for number in (0, 10, 190, 239)] == [1, 0, 1, 1]


@pytest.mark.slow
@virtual
async def test_archived_run_is_found_by_its_workflow_its_old_payload_and_errors_before_a_replay(
    history_nodes,
):
    nodes = history_nodes()
    client = await nodes.ready()

    async def found(query):
        return await nodes.listed(client.search_executions(query))

    [replayed] = await nodes.run(error="Gone")
    await client.replay([replayed])
    await nodes.finish()
    assert await found("gone state:succeeded") == [replayed]
    yearly = {"type": "cron", "expression": "0 0 1 1 *"}
    body = {"queue": "mail", "payload": {"v": "old"}, "schedule": yearly}
    body["retry"] = {"max_attempts": 1}
    job = (await nodes.admin("POST", "/v1/jobs", body))["job_id"]
    await client.trigger_job(job)
    [lease] = (await client.claim(worker="w", queue="mail", wait_ms=99)).executions
    await client.update_job(job, payload={"v": "new"})
    assert await found("v=old") == [lease.execution_id]
    await client.fail([Failure(lease.execution_id, lease.token, "E")])
    assert await found("v=old") == await found(f"{job} state:dead") == [lease.execution_id]
    steps = {"only": {"queue": "mail"}}
    workflow = (await nodes.admin("POST", "/v1/workflows", {"steps": steps}))["workflow_id"]
    waiting = await found(workflow)
    assert waiting == await nodes.finish() == await found(workflow) == await found(f"id:{workflow}")


DJANGO = {"args": [1], "kwargs": {"to": "a", "card": "4242"}, "backend": "b", "enqueued_at": 0}


@pytest.mark.parametrize(
    ("payload", "summary"),
    [
        ({"task": "t", "args": {"n": [1, None], "card": 4242}}, "n=[1, null], card=***"),
        ({"task": "t", "args": {"call": DJANGO}}, 'args=[1], to="a", card=***'),
        ({"task": "t", "args": ["4242"]}, "***"),
        ({"task": "t"}, ""),
        ({"card": "4242"}, 'card=***, sensitive=["card"]'),
    ],
)
def test_sensitive_argument_is_masked_and_not_indexed(payload, summary):
    packed = pack(payload | {"sensitive": ["card"]})
    assert summarize(packed) == summary
    assert "4242" not in str(msgspec.msgpack.decode(masked_payload(packed)))
    secret = hashing.entries_of([pack("4242")], [], []).packed[:4]
    assert secret not in hashing.entries_of([packed], [], []).packed


def test_summary_names_the_arguments_that_earlier_steps_fill():
    packed = pack({"task": "t", "args": {"order": 7, "$inputs": {"invoice": 0}}})
    assert summarize(packed) == "order=7, invoice=<from an earlier step>"


def test_summary_is_one_short_printable_line():
    assert summarize(pack({"a": '\x1b[2J\n"', "b": b"xy"})) == r'a="\x1b[2J\n\"", b=<2 bytes>'
    assert summarize(pack("x" * 999)) == f'"{"x" * 39}…"'
    assert len(summarize(pack(list(range(999))))) == 120


SCALARS = (
    st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text("aZ1.Σß\0é ", min_size=1)
    | st.datetimes(datetime(1971, 1, 1), datetime(2999, 1, 1), timezones=st.just(UTC))
)
NAMES = st.lists(st.sampled_from(["a", "B", "a.b", "é"]), max_size=3)


@pytest.mark.slow
@settings(max_examples=100, derandomize=True, deadline=None)
@given(st.lists(st.tuples(NAMES, SCALARS, st.booleans()), min_size=1, max_size=3))
def test_index_and_byte_filter_never_hide_a_match(arguments):
    payloads = []
    for names, value, listed in arguments:
        nested = [value] if listed else value
        for name in reversed(names):
            nested = {name: nested}
        payloads.append(pack({"task": "t", "args": nested}))
    entries = hashing.entries_of(payloads, [], []).packed

    def look_up(probe):
        return {0 for _ in hashing.offsets(entries, probe.value + probe.name, 5, 0)}

    for place, (names, value, _) in enumerate(arguments):
        where = {"place": "argument", "path": ".".join(names).lower()} if names else {}
        query = ((Term(values=(text_of(value),), **where),),)
        assert hashing.candidates(query, look_up, set) == {0}
        assert place in Matcher(query, {}).narrow([1] * len(payloads), payloads)
        assert Matcher(query, {}).matches(Content(1, 0, payloads[place], "", "", "", [], [], "q"))
