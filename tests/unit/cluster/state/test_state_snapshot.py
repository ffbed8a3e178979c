"""Snapshots are complete and equal on every node, and invalid ones are rejected."""

import gc

import msgspec
import pytest

from timeball.cluster.state.features import workers
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema.definitions import Cron, Every, Timetable
from timeball.cluster.state.schema.operations import (
    Advance,
    AdvanceTimetables,
    InstructWorker,
    NewJob,
    OccurrenceOutcome,
)
from timeball.cluster.state.snapshot import sections, writer

INSTRUCTED = workers.FEATURE.sections[0].number


@pytest.fixture
def full(log):
    """A state with a record of every kind."""
    recurring = log.create(timetable=Timetable((Cron("* * * * *", "Europe/Berlin"),)), queue="cron")
    job, first_ms = recurring
    log.apply(
        AdvanceTimetables(
            [
                Advance(
                    job,
                    1,
                    first_ms,
                    [first_ms + 1],
                    first_ms + 9,
                    outcomes=[OccurrenceOutcome(first_ms + 2, first_ms + 9, 1, 2)],
                )
            ]
        )
    )
    ended = log.create(timetable=Timetable((Every(1_000, 0),)), queue="cron")
    log.create_all(
        NewJob("q", b"1", idempotency_key="k", fingerprint=b"f", delay_ms=5), request_id="r"
    )
    failed, token = log.claimed()
    log.fail(failed, token, error_type="E", message="m")
    released, token = log.claimed()
    log.release(released, token)
    died, token = log.claimed()
    log.fail(died, token, non_retryable=True)
    log.pass_ms(1)
    died, token = log.claimed()
    log.fail(died, token, non_retryable=True)
    replayed, token = log.claimed()
    log.fail(replayed, token, non_retryable=True)
    log.replay(replayed)
    done, token = log.claimed()
    log.succeed(done, token, result=b"\x07")
    cancelled = log.create()
    log.cancel(cancelled)
    log.cancel(ended)
    held = [log.create() for _ in range(3)]
    tokens = log.claim(*held, request_id="c")
    log.start(held[1], tokens[1])
    log.cancel(held[2])
    log.apply(InstructWorker("w1", "quiet"))
    log.pass_ms(1)
    log.apply(InstructWorker("w2", "terminate"))
    return log


def restored(machine):
    other = StateMachine()
    other.load(list(machine.dump()))
    return other


def test_restored_state_writes_an_identical_snapshot(full):
    other = restored(full.machine)
    assert list(other.dump()) == list(full.machine.dump())
    assert other.digest() == full.machine.digest()


def test_restored_state_applies_operations_like_the_original(full):
    twin = type(full)()
    twin.machine, twin.index, twin.now_ms = restored(full.machine), full.index, full.now_ms
    for log in (full, twin):
        for execution in list(log.machine.leased.values()):
            hold = (execution.job.id, execution.nominal_ms)
            log.pass_ms(10)
            log.expire(hold, execution.token)
        log.create_all(NewJob("q", b"1", idempotency_key="k", fingerprint=b"f"), request_id="x")
        log.create_all(NewJob("q", b"1"), request_id="r")
        log.create()
        log.settings(keep_finished=1, keep_dead=0)
    assert twin.machine.digest() == full.machine.digest()
    assert twin.applied.results == full.applied.results


def test_indexes_are_rebuilt_when_a_snapshot_is_loaded(full):
    other = restored(full.machine)
    assert len(other.pending) == len(full.machine.pending)
    assert len(other.timetables) == len(full.machine.timetables) == 1
    assert list(other.leased) == list(full.machine.leased)
    assert other.remembered_claim("c") == full.machine.remembered_claim("c")
    for name, counts in full.machine.queues.items():
        assert other.queues[name] == counts


def test_an_empty_state_can_be_restored():
    assert restored(StateMachine()).digest() == StateMachine().digest()


def test_snapshot_chunks_hold_a_bounded_number_of_records(log, monkeypatch):
    monkeypatch.setattr(writer, "RECORDS_PER_CHUNK", 10)
    log.create_all(*[NewJob("q", b"")] * 25)
    job, first_ms = log.create(timetable=Timetable((Cron("* * * * *"),)))
    nominals = [first_ms + step for step in range(1, 25)]
    log.apply(AdvanceTimetables([Advance(job, 1, first_ms, nominals, nominals[-1])]))
    sizes = [len(msgspec.msgpack.decode(chunk)[1]) for chunk in log.machine.dump()]
    assert max(sizes[1:-1]) == 10
    assert restored(log.machine).digest() == log.machine.digest()


@pytest.mark.slow
def test_loading_a_snapshot_frees_the_previous_state(full, bytes_grown_by):
    """Jobs and executions refer to each other, and the garbage collector does not track them."""
    chunks = list(full.machine.dump())
    machine = StateMachine()

    def load(times):
        for _ in range(times // 10):
            machine.load(chunks)
        gc.collect()

    assert bytes_grown_by(load) < 50_000


def test_old_state_stays_intact_until_a_snapshot_has_finished_loading(full):
    chunks = list(full.machine.dump())
    other = type(full)()
    other.create(idempotency_key="k")
    digest = other.machine.digest()
    loading = other.machine.loading()
    for chunk in chunks:
        loading.add(chunk)
        assert other.machine.digest() == digest
    before = other.machine._store
    remains = loading.finish()
    assert other.machine.digest() == full.machine.digest()
    assert len(before.jobs) == len(before.pending) == before.keys.windowed == 1
    assert list(remains)
    assert len(before.jobs) == len(before.pending) == before.keys.windowed == 0


def test_incomplete_snapshot_is_rejected_and_changes_nothing(full):
    other = StateMachine()
    loading = other.loading()
    for chunk in list(full.machine.dump())[:-1]:
        loading.add(chunk)
    with pytest.raises(ValueError, match="invalid snapshot: the end marker is missing"):
        loading.finish()
    assert other.digest() == StateMachine().digest()


def test_loading_a_snapshot_clears_a_halt(full):
    chunks = list(full.machine.dump())
    full.machine.apply(full.index + 1, b"garbage")
    full.machine.load(chunks)
    full.create()


def test_snapshot_with_missing_repeated_or_truncated_chunks_is_rejected(full):
    chunks = list(full.machine.dump())
    other = StateMachine()
    before = other.digest()
    for at in range(len(chunks)):
        with pytest.raises(ValueError, match="invalid snapshot"):
            other.load(chunks[:at] + chunks[at + 1 :])
        with pytest.raises(ValueError, match="invalid snapshot"):
            other.load(chunks[:at])
        with pytest.raises(ValueError, match="invalid snapshot"):
            other.load([*chunks[:at], chunks[at], *chunks[at:]])
        with pytest.raises(ValueError, match="invalid snapshot"):
            other.load([*chunks[:at], chunks[at][:-1], *chunks[at + 1 :]])
    assert other.digest() == before


def altered(machine, kind, change):
    """The snapshot of `machine`, with the records of one kind changed in place."""
    chunks = []
    for chunk in machine.dump():
        found, records = msgspec.msgpack.decode(chunk)
        if found == kind:
            change(records)
        chunks.append(msgspec.msgpack.encode([found, records]))
    return chunks


def held_one(records):
    states = (ExecutionState.LEASED, ExecutionState.RUNNING)
    return next(job[-1] for job in records if job[-1] and job[-1][4] in states)


def in_state(records, state):
    return next(job for job in records if job[-1] and job[-1][4] == state)


@pytest.mark.parametrize(
    ("kind", "change"),
    [
        (sections.HEADER, lambda header: header.__setitem__(0, "other")),
        (sections.HEADER, lambda header: header.__setitem__(1, writer.VERSION + 1)),
        (sections.HEADER, lambda header: header.__setitem__(2, 1)),
        (sections.HEADER, lambda header: header.__setitem__(3, -1)),
        (sections.QUEUES, lambda queues: queues.__setitem__(0, ["none", 0, 0, 0, 0])),
        (sections.QUEUES, lambda queues: queues.__setitem__(0, queues[1])),
        (sections.JOBS, lambda jobs: jobs.reverse()),
        (sections.JOBS, lambda jobs: jobs[0].__setitem__(9, 1)),
        (sections.JOBS, lambda jobs: jobs[0].__setitem__(10, -1)),
        (sections.JOBS, lambda jobs: jobs[0].__setitem__(11, -1)),
        (sections.JOBS, lambda jobs: jobs[2].__setitem__(-1, None)),
        (sections.JOBS, lambda jobs: in_state(jobs, ExecutionState.SUCCEEDED).__setitem__(9, 0)),
        (sections.JOBS, lambda jobs: jobs[1].__setitem__(9, 0)),
        (sections.JOBS, lambda jobs: held_one(jobs).__setitem__(5, 5)),
        (sections.JOBS, lambda jobs: held_one(jobs).__setitem__(4, 0)),
        (sections.JOBS, lambda jobs: held_one(jobs).__setitem__(0, 1)),
        (sections.JOBS, lambda jobs: held_one(jobs).__setitem__(8, 1)),
        (sections.JOBS, lambda jobs: held_one(jobs).__setitem__(3, 0)),
        (sections.EXECUTIONS, lambda executions: executions.reverse()),
        (sections.EXECUTIONS, lambda executions: executions[0].__setitem__(0, 1)),
        (sections.FINISHED, lambda places: places.reverse()),
        (sections.FINISHED, lambda places: places[0].__setitem__(2, 0)),
        (sections.FINISHED, lambda places: places[0].__setitem__(0, 1)),
        (sections.DEAD, lambda places: places[0].__setitem__(1, 1)),
        (sections.DEAD, lambda places: places[0].__setitem__(0, 1)),
        (sections.DEAD, lambda places: places.reverse()),
        (sections.DEAD, lambda places: places.__setitem__(1, places[0])),
        (sections.KEYS, lambda keys: keys[0].__setitem__(1, 2**62)),
        (sections.REQUESTS, lambda requests: requests[0][2][0].__setitem__(1, 2**63)),
        (sections.CLAIMS, lambda claims: claims[0][2].__setitem__(0, 2**63)),
        (INSTRUCTED, lambda rows: rows[0].__setitem__(0, "")),
        (INSTRUCTED, lambda rows: rows[0].__setitem__(1, "sing")),
        (INSTRUCTED, lambda rows: rows[1].__setitem__(0, "w1")),
        (INSTRUCTED, lambda rows: rows[1].__setitem__(2, 2**62)),
        (INSTRUCTED, lambda rows: rows.reverse()),
    ],
)
def test_snapshot_of_an_impossible_state_is_rejected(full, kind, change):
    full.pass_ms(1)
    full.cancel(full.create())
    with pytest.raises(ValueError, match="invalid snapshot"):
        StateMachine().load(altered(full.machine, kind, change))
