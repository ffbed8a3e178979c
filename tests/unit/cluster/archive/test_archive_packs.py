"""Successes that are archived in packs are found, counted and deleted like any others."""

import msgspec
import pytest

from support.archive.nodes import DAY_MS, ArchiveNodes
from support.raft_harness import virtual
from timeball.bench.archive.searches import succeeded
from timeball.cluster.archive import commands, packing, rows
from timeball.cluster.archive.capture import Capture
from timeball.cluster.archive.queries import Filter, StatisticsQuery
from timeball.cluster.archive.storage.contents import decode_body
from timeball.cluster.archive.storage.engine import StorageEngine
from timeball.cluster.search.terms import Term
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import (
    ExecutionState,
    Job,
    JobState,
    Origin,
    Recurrence,
    Runs,
)
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY
from timeball.cluster.state.schema.definitions import Cron, Options, Timetable
from timeball.cluster.state.schema.named_limits import LimitUse

NOW_MS = 1_800_000_000_000
COUNT = 1_500
OPTIONS = [Options(task="send", tags=("é",)), Options(task="charge"), Options()]


def ended(number, payload=None, options=None):
    """Queues change now and then, tasks and workers all the time, and a few executions differ."""
    payload = payload or msgspec.msgpack.encode({"order": number})
    queue, key = "ab"[number // 300 % 2], "" if number % 170 else f"key-{number}"
    job = Job(
        4_096 + number, queue, payload, NOW_MS, DEFAULT_POLICY, 5, f"é{number % 9}", 0, key, Runs()
    )
    job.options, job.state = options or OPTIONS[number % 3], JobState.COMPLETED
    job.tenant = f"é-{number % 7}" if number % 3 else ""
    execution = succeeded(job, f"w{number % 2}", NOW_MS)
    execution.due_ms -= number
    if number % 400 == 399:
        execution.state = ExecutionState.DEAD
    return execution


def items_of(executions, templates):
    state = StateMachine()
    capture = Capture(1, NOW_MS, state.keys, state.workflows, templates)
    capture.finished(executions, set())
    return rows.decode_items(rows.encode([one for part in capture.parts for one in part.rows]))


def write_of(items, through=1):
    return commands.Write(0, 0, through, NOW_MS, [rows.encode(items)], queues={"b": (DAY_MS, 0)})


@pytest.fixture
def engines():
    """An archive that gets single rows, and one that gets the same executions in packs."""
    both = StorageEngine(), StorageEngine()
    for engine in both:
        engine.change(commands.Open(None, commands.RetentionPolicy(7 * DAY_MS, 10**9, 30)))
    yield both
    for engine in both:
        engine.close()


def answers(engine):
    def positions(command):
        return [(row.position, row.job) for row in engine.read(command).rows]

    filters = [{}, {"queue": "b"}, {"task": "send"}, {"tag": "é"}, {"worker": "w1"}]
    filters += [{"states": (rows.DEAD,)}, {"content": ((Term(values=("700",)),),)}]
    query = StatisticsQuery(from_ms=NOW_MS, before_ms=NOW_MS + 1, step_ms=1_000, group_by="task")
    return (
        [positions(commands.Search(Filter(**wanted), None, COUNT)) for wanted in filters],
        [positions(commands.Lookup(4_096 + number, None)) for number in range(0, COUNT, 31)],
        engine.read(commands.Summarize(query)),
    )


def test_packs_give_the_same_answers_as_single_rows_until_they_expire(engines):
    executions = [ended(number) for number in range(COUNT)]
    packed = items_of(executions, packing.Templates())
    assert len(packed) < COUNT / 10
    for engine, items in zip(engines, (items_of(executions, None), packed), strict=True):
        assert engine.change(write_of(items)).executions == COUNT
    searches, lookups, _ = expected = answers(engines[0])
    assert all(searches + lookups)
    assert answers(engines[1]) == expected
    for engine in engines:  # only the queue with its own limit expires
        later = commands.Write(0, 0, 0, 0, now_ms=NOW_MS + 2 * DAY_MS)
        assert engine.change(later).executions == 900
    assert answers(engines[1]) == answers(engines[0])


def run_of_schedule(number):
    """Runs differ in all that a schedule stores for one, and every fourth job does not recur."""
    limited = Options(task="call", limits=(LimitUse("api", str(number)),))
    execution = ended(number, options=limited if number % 5 == 0 else None)
    job, at_ms = execution.job, execution.nominal_ms
    job.executions = execution
    if number % 4:
        job.state, job.executions = JobState.ACTIVE, Runs()
        job.executions.add(execution)
        job.recurrence = Recurrence(Timetable((Cron(f"{number % 60} 9 * * *"),)), at_ms, number)
        job.recurrence.name = f"user-{number}"
        if number % 7 == 0:
            job.recurrence.set_origin(at_ms, Origin.TRIGGER)
        if number % 2:
            job.recurrence.set_previous(at_ms, at_ms - number)
    return execution


def test_packed_runs_of_schedules_are_stored_like_single_rows(engines):
    executions = [run_of_schedule(number) for number in range(COUNT)]
    single, packed = items_of(executions, None), items_of(executions, packing.Templates())
    assert len(packed) < COUNT / 4

    def decoded(items):
        found = rows.unpack(items)
        return [msgspec.structs.replace(row, body=decode_body(row.body)) for row in found]

    assert decoded(packed) == decoded(single)
    for engine, items in zip(engines, (single, packed), strict=True):
        assert engine.change(write_of(items)).executions == COUNT
    assert answers(engines[1]) == answers(engines[0])
    last = executions[-1]
    assert engines[1].read(commands.Lookup(last.job.id, last.nominal_ms)).rows


def test_write_that_is_repeated_from_within_a_pack_stores_each_row_once(engines):
    items = items_of([ended(number) for number in range(1, 160)], packing.Templates())
    assert items[-1].count > 20
    engines[0].change(write_of(items))
    engines[1].change(write_of(rows.unpack(items)[:-10], through=0))
    assert engines[1].change(write_of(items)).executions == 159
    assert answers(engines[1]) == answers(engines[0])


def test_large_payload_is_not_copied_into_a_pack():
    large = [ended(1, bytes(packing.MAX_VALUE_BYTES + 1)) for _ in range(2 * packing.FREQUENT)]
    assert not rows.separate(items_of(large, packing.Templates()))[1]


def test_templates_take_bounded_memory_when_every_job_has_its_own_options():
    templates = packing.Templates()
    for number in range(3_000):
        templates.of(ended(1, options=Options(concurrency_key=str(number))))
    assert len(templates._by_shape) < 3_000
    assert templates.bytes < 1.01 * packing.MAX_BYTES


@virtual
async def test_nodes_that_pack_different_rows_give_them_the_same_positions(tmp_path):
    async with ArchiveNodes(tmp_path, "abc") as cluster:
        holds = await cluster.run(30)
        await cluster.settled()
        await cluster.archive("a").caught_up()
        await cluster.restart("a")  # it forgets its templates
        holds += await cluster.run(30)
        await cluster.complete()
        pages = [await cluster.archive(name).search(Filter(), None, 99) for name in "abc"]
        first, *others = [[(one.position, one.record) for one in page.items] for page in pages]
        assert (len(first), others) == (len(holds), [first, first])
