"""Feature levels: which operations are applied, and which halt a node.

Patched tables simulate the next release, which has one more operation, of level 2.
"""

import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any, get_args

import msgspec
import pytest

from timeball.client.errors import Conflict
from timeball.cluster.api.errors.problems import as_timeball_error
from timeball.cluster.maintenance.upgrade import common_level, level_check
from timeball.cluster.raft.errors import LevelTooLow
from timeball.cluster.raft.interface import PeerStatus
from timeball.cluster.state import machine as machine_module
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import feature_levels, operations
from timeball.cluster.state.schema.feature_levels import FIRST_LEVEL, SERVED_LEVEL, SUPPORTED_LEVEL
from timeball.cluster.state.schema.operations import (
    AnyOperation,
    CreateJobs,
    NewJob,
    Operation,
    RaiseLevel,
    encode_entry,
)
from timeball.cluster.state.snapshot.format import Header
from timeball.cluster.state.snapshot.loader import LevelTooHigh

CLUSTER = Path(__file__).parents[3] / "cluster"
NOW_MS = 1_764_480_000_000


class Tally(Operation, frozen=True, tag=200):
    """An operation of level 2, which no release has."""

    LEVEL = 2

    count: int


class EntryOfNext(msgspec.Struct, frozen=True, array_like=True, gc=False):
    log_time_ms: int
    operations: list[AnyOperation | Tally]


def tally(store: Any, operation: Tally) -> int:
    store.counters.duplicates += operation.count
    return store.counters.duplicates


@pytest.fixture
def next_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(machine_module._RULES, Tally, tally)
    monkeypatch.setattr(operations, "_decoder", msgspec.msgpack.Decoder(EntryOfNext))


def apply(machine: StateMachine, index: int, *ops: Operation) -> Any:
    return machine.apply(index, encode_entry(NOW_MS, ops))  # type: ignore[arg-type]


def test_each_operation_has_a_feature_level_a_handler_and_a_unique_tag():
    kinds = set(get_args(AnyOperation))
    assert kinds == set(machine_module._RULES)
    assert all(kind.ITEMS in ("", *kind.__struct_fields__) for kind in kinds)
    tags = [kind.__struct_config__.tag for kind in kinds]
    assert len(set(tags)) == len(tags), "a number is never reused"
    assert {FIRST_LEVEL} <= {kind.LEVEL for kind in kinds}
    assert max(kind.LEVEL for kind in kinds) <= SUPPORTED_LEVEL, (
        "each release can apply all its operations"
    )


def test_only_the_state_and_the_restore_know_levels_that_are_not_served():
    levels = {name: value for name, value in vars(feature_levels).items() if name.isupper()}
    passed = {
        name
        for name, level in levels.items()
        if name not in ("FIRST_LEVEL", "SERVED_LEVEL", "SERVED_RELEASE") and level <= SERVED_LEVEL
    }
    found = {kind.__name__ for kind in get_args(AnyOperation) if 1 < kind.LEVEL <= SERVED_LEVEL}
    for path in CLUSTER.rglob("*.py"):
        if path.is_relative_to(CLUSTER / "state") or path == CLUSTER / "backup/restore.py":
            continue
        text = path.read_text("utf-8")
        for used in re.findall(r"feature_levels(\.\w+| import \([^)]*| import .*)", text):
            found |= {f"{path.name}: {name}" for name in re.findall(r"\w+", used) if name in passed}
    assert not found


@pytest.mark.usefixtures("next_release")
def test_feature_level_raise_is_conditional_and_applies_from_the_next_entry():
    machine = StateMachine(supported_level=2)
    assert machine.level == 1
    assert apply(machine, 1, RaiseLevel(2, 3)).results == [False]
    assert apply(machine, 2, RaiseLevel(1, 1), RaiseLevel(1, 0)).results == [False, False]
    assert machine.level == 1
    assert apply(machine, 3, RaiseLevel(1, 2), RaiseLevel(1, 2)).results == [True, False]
    assert machine.level == 2
    assert apply(machine, 4, Tally(3)).results == [3]


@pytest.mark.usefixtures("next_release")
@pytest.mark.parametrize("supported", [1, 2])
def test_operation_above_the_feature_level_halts_old_and_new_releases_alike(supported):
    machine = StateMachine(supported)
    digest = machine.digest()
    applied = apply(machine, 1, RaiseLevel(1, supported), Tally(1))
    assert applied.halt == (
        "entry 1: Tally needs feature level 2; the cluster is at level 1, and this release"
        f" supports level {supported}"
    )
    assert machine.digest() == digest, "nothing of the entry is applied"


def test_unknown_operation_halts_the_node_and_is_never_skipped():
    machine = StateMachine()
    digest = machine.digest()
    applied = apply(machine, 1, CreateJobs("", [NewJob("q", b"")]), Tally(1))
    assert "200" in applied.halt
    assert apply(machine, 2).halt == applied.halt, "the halt is permanent"
    assert machine.digest() == digest


def test_raise_to_an_unsupported_feature_level_halts_and_names_both_levels():
    machine = StateMachine(supported_level=1)
    digest = machine.digest()
    applied = apply(machine, 1, RaiseLevel(1, 3))
    assert applied.halt == (
        "entry 1 raises the cluster to feature level 3; this release supports level 1: upgrade"
        " this node"
    )
    assert machine.digest() == digest
    stale = StateMachine(supported_level=1)
    assert apply(stale, 1, RaiseLevel(2, 3)).halt is None, "a raise without effect halts no node"


@pytest.mark.usefixtures("next_release")
def test_feature_level_is_part_of_the_state_and_its_snapshot():
    raised, plain = StateMachine(2), StateMachine(2)
    apply(raised, 1, RaiseLevel(1, 2))
    apply(plain, 1)
    assert raised.digest() != plain.digest()
    loaded = StateMachine(2)
    loaded.load(raised.dump())
    assert loaded.level == 2
    assert loaded.digest() == raised.digest()
    assert apply(loaded, 2, Tally(1)).results == [1]

    old = StateMachine(1)
    with pytest.raises(LevelTooHigh, match="at feature level 2; this release supports level 1"):
        old.load(raised.dump())
    assert old.applied_index == 0
    assert old.halted is None


def test_snapshot_without_a_feature_level_loads_as_level_1():
    machine = StateMachine()
    apply(machine, 1, CreateJobs("", [NewJob("q", b"")]))
    header, *rest = machine.dump()
    kind, fields = msgspec.msgpack.decode(header)
    loaded = StateMachine()
    place = Header.__struct_fields__.index("level")
    loaded.load([msgspec.msgpack.encode([kind, fields[:place]]), *rest])
    assert loaded.level == 1
    with pytest.raises(ValueError, match="there is no feature level 0"):
        loaded.load([msgspec.msgpack.encode([kind, [*fields[:place], 0]]), *rest])


@pytest.mark.usefixtures("next_release")
def test_leader_rejects_an_operation_above_the_feature_level_and_names_it():
    machine = StateMachine(2)
    replica: Any = SimpleNamespace(peers=lambda: [PeerStatus("old", True, 1, 0.0, level=1)])
    check = level_check(machine, replica)
    assert check(CreateJobs("", [])) is None
    error = check(Tally(1))
    assert isinstance(error, LevelTooLow)
    assert (error.needed, error.level) == (2, 1)
    public_error = as_timeball_error(error)
    assert isinstance(public_error, Conflict)
    assert "Tally needs feature level 2; the cluster is at level 1" in public_error.detail
    apply(machine, 1, RaiseLevel(1, 2))
    assert check(Tally(1)) is None


@pytest.mark.parametrize(
    ("own", "peers", "common"),
    [(2, [2, 3], 2), (3, [2, 3], 2), (1, [2, 2], 1), (2, [2, None], None), (2, [], 2)],
)
def test_common_feature_level_needs_a_report_from_every_member(own, peers, common):
    statuses = [PeerStatus(f"n{at}", True, 1, 0.0, level=level) for at, level in enumerate(peers)]
    replica: Any = SimpleNamespace(peers=lambda: statuses)
    assert common_level(own, replica) == common
