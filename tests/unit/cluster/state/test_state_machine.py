"""Applying entries: order, log time, settings, and what halts a node."""

import msgspec
import pytest

from timeball.cluster.state import machine
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.operations import (
    NUMBERED_PER_ENTRY,
    Claim,
    CreateJobs,
    Lead,
    NewJob,
    encode_entry,
)
from timeball.cluster.state.schema.settings import ClusterSettings


def test_empty_entry_advances_the_applied_index_and_log_time(log):
    log.pass_ms(5)
    log.apply()
    assert log.machine.applied_index == log.index
    assert log.machine.log_time_ms == log.now_ms


def test_log_time_never_goes_backwards(log):
    latest_ms = log.now_ms
    log.pass_ms(-500)
    job, nominal_ms = log.create()
    assert log.machine.log_time_ms == latest_ms
    assert nominal_ms == log.machine.job(job).created_ms == latest_ms


@pytest.mark.parametrize("step", [-1, 0])
def test_entry_with_an_already_applied_index_halts_the_state_machine(log, step):
    digest = log.machine.digest()
    applied = log.machine.apply(log.index + step, encode_entry(log.now_ms, []))
    assert "does not follow" in applied.halt
    assert log.machine.digest() == digest


def test_state_machine_accepts_gaps_in_entry_indexes(log):
    assert log.machine.apply(log.index + 17, encode_entry(log.now_ms, [])).halt is None
    assert log.machine.applied_index == log.index + 17


def test_entry_with_index_zero_halts_the_state_machine():
    assert StateMachine().apply(17, encode_entry(1, [])).halt is None
    assert StateMachine().apply(0, encode_entry(1, [])).halt is not None


@pytest.mark.parametrize(
    "entry",
    [
        b"",
        b"garbage",
        msgspec.msgpack.encode([1, [[99, "x"]]]),
        msgspec.msgpack.encode([1, [[2, ["no id"]]]]),
        msgspec.msgpack.encode([1, [[2, [True]]]]),
        msgspec.msgpack.encode([1.5, []]),
        b"\x91" * 100_000,
        encode_entry(2**62, []),
    ],
    ids=[
        "empty",
        "garbage",
        "unknown operation",
        "bad type",
        "bool",
        "float",
        "deep",
        "far future",
    ],
)
def test_invalid_entry_halts_the_state_machine_and_changes_nothing(log, entry):
    log.create()
    digest = log.machine.digest()
    applied = log.machine.apply(log.index + 1, entry)
    assert applied.halt
    assert (applied.results, applied.touched) == ([], [])
    assert log.machine.digest() == digest


def test_halted_state_machine_applies_no_further_entries(log):
    halted = log.machine.apply(log.index + 1, b"garbage").halt
    assert log.machine.halted == halted
    after = log.machine.apply(log.index + 1, encode_entry(log.now_ms, []))
    assert after.halt == halted
    assert log.machine.applied_index == log.index


def test_exception_while_applying_an_operation_halts_with_its_message(log, monkeypatch):
    def defect(*_):
        raise ZeroDivisionError("somewhere")

    monkeypatch.setitem(machine._RULES, CreateJobs, defect)
    applied = log.machine.apply(
        log.index + 1, encode_entry(log.now_ms, [CreateJobs("", [NewJob("q", b"")])])
    )
    assert "ZeroDivisionError: somewhere" in applied.halt
    assert log.machine.halted


def test_entry_that_creates_more_than_4096_jobs_halts_the_state_machine(log):
    full = [NewJob("q", b"")] * NUMBERED_PER_ENTRY
    created = log.create_all(*full)
    assert created[-1].job == (log.index + 1) * NUMBERED_PER_ENTRY - 1
    holds = [(one.job, one.nominal_ms) for one in created]
    assert log.claim(*holds)[-1] == (log.index + 1) * NUMBERED_PER_ENTRY - 1
    digest = log.machine.digest()
    over = encode_entry(log.now_ms, [CreateJobs("", full), CreateJobs("", full[:1])])
    assert "creates 4097 jobs" in log.machine.apply(log.index + 1, over).halt
    assert log.machine.digest() == digest


def test_entry_with_more_than_4096_leases_across_claims_halts_the_state_machine(log):
    claims = [Claim("w", "", 1, [(1, 1)] * 4096), Claim("w", "", 1, [(1, 1)])]
    assert "4097 leases" in log.machine.apply(log.index + 1, encode_entry(1, claims)).halt


def test_lead_operation_installs_the_cluster_settings(log):
    settings = ClusterSettings(keep_dead=7)
    assert log.apply(Lead("n2", settings)) == [None]
    assert log.machine.settings == settings


@pytest.mark.parametrize("bad", [{"keep_dead": -1}, {"max_pending": 2**62}])
def test_invalid_cluster_settings_are_rejected_and_the_old_ones_kept(log, bad):
    before = log.machine.settings
    (refused,) = log.apply(Lead("n2", ClusterSettings(**bad)))
    assert next(iter(bad)) in refused
    assert log.machine.settings == before
