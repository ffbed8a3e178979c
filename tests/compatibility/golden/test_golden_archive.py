"""An archive of schema 1 stays readable and writable, with or without its later indexes."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from support.clock_nodes import EPOCH_MS
from timeball.cluster.archive import commands, rebuild, rows
from timeball.cluster.archive.interface import archived
from timeball.cluster.archive.queries import Filter, StatisticsQuery
from timeball.cluster.archive.storage import database
from timeball.cluster.archive.storage.engine import StorageEngine
from timeball.cluster.search.terms import Term
from timeball.cluster.state.model.records import JobState

DAY_MS = 86_400_000


def load(directory, version):
    db = sqlite3.connect(directory / database.FILE_NAME)
    db.executescript(Path(__file__).with_name(f"archive-{version}.sql").read_text("utf-8"))
    return db


@pytest.fixture(params=["1", "1-indexed", "1-lanes"])
def engine(tmp_path, request):
    with closing(load(tmp_path, request.param)) as db:
        incarnation = database.load_progress(db).incarnation
    with closing(StorageEngine()) as engine:
        limits = commands.RetentionPolicy(7 * DAY_MS, 10**9, 30)
        assert engine.change(commands.Open(str(tmp_path), limits, incarnation)).executions == 6
        yield engine


def search(engine, **wanted):
    found = engine.read(commands.Search(Filter(**wanted), None, 100))
    return [archived(row).execution for row in found.rows]


def test_current_archive_schema_equals_the_recorded_one(tmp_path):
    def schema(db):
        with closing(db):
            return set(db.execute("SELECT sql FROM sqlite_master"))

    assert schema(database.open_for_writing(None)) == schema(
        load(tmp_path, f"{database.SCHEMA_VERSION}-lanes")
    )


def test_schema_1_archive_records_indexes_and_statistics_are_readable(engine):
    (dead,) = search(
        engine,
        **{"queue": "mail", "task": "send", "tag": "é", "worker": "first", "states": (rows.DEAD,)},
        **{"error_type": "Refused", "idempotency_key": "order-1", "reason": "non_retryable"},
    )
    assert [one.error.error_type for one in dead.attempts] == ["Timeout", "Refused"]
    assert engine.read(commands.Lookup(dead.job.id, dead.nominal_ms)).rows
    assert engine.read(commands.GroupDead(Filter(), 9)).total == 1
    (run,) = search(engine, queue="nightly", states=(rows.SUCCEEDED,))
    assert (run.result, len(search(engine, job=run.job.id))) == (b"\x01", 2)
    (job,) = engine.read(commands.Lookup(run.job.id, None)).rows
    assert rebuild.job_of(job).state is JobState.CANCELLED
    query = StatisticsQuery(from_ms=EPOCH_MS, before_ms=EPOCH_MS + DAY_MS, step_ms=1_000 * 60)
    total = engine.read(commands.Summarize(query)).series[0].total
    assert (total.succeeded, total.dead, total.cancelled, total.failed_attempts) == (4, 2, 1, 3)
    assert total.duration_ms is not None


def test_schema_1_archive_is_searchable_by_content(engine):
    terms = (Term(values=("order-1",), place="key"), Term(values=("é",)), Term(words=("timeout",)))
    assert [one.job.queue for one in search(engine, content=(terms,))] == ["mail"]


def test_retention_still_deletes_from_a_schema_1_archive(engine):
    assert engine.change(commands.Write(0, 0, 0, 0, now_ms=EPOCH_MS + 9 * DAY_MS)).executions == 1
    assert {one.job.queue for one in search(engine)} == {"mail"}, "the schedule was deleted"
