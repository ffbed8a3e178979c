"""`apply` never raises, whatever its input, and a halt changes nothing.

Inputs are random bytes, corrupt entries and well-formed operations with extreme values. Unless it
halts, the state must still be possible to snapshot, load and use.
"""

import random

import hypothesis.strategies as st
import msgspec
import pytest
from hypothesis import given, settings

from support.sim.checks.sizes import check_sizes
from timeball.cluster.state.machine import _RULES, StateMachine
from timeball.cluster.state.schema.definitions import Every, KeyRule, Timetable
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL
from timeball.cluster.state.schema.operations import (
    AnyOperation,
    Claim,
    ConfigureQueue,
    CreateJobs,
    Fail,
    Failure,
    Idempotent,
    InstructWorker,
    Lead,
    NewJob,
    RaiseLevel,
    ReportProgress,
    Succeed,
    Success,
    encode_entry,
)
from timeball.cluster.state.schema.settings import ClusterSettings, QueueChange, RateLimit
from timeball.cluster.state.snapshot.loader import LevelTooHigh

EPOCH_MS = 1_764_480_000_000


def populated_state() -> StateMachine:
    """A state with a scheduled, leased, succeeded, dead and recurring job, and a limited queue.

    Its ids are among those that the fuzzer generates.
    """
    machine = StateMachine()
    jobs = [NewJob("q", b"", idempotency_key=f"k{n}", fingerprint=b"f") for n in range(2)]
    once = KeyRule(until_ended=True)
    jobs += [NewJob("q", b"", idempotency_key=f"k{n}", key_rule=once) for n in (2, 3)]
    jobs.append(NewJob("q", b"", timetable=Timetable((Every(1_000, 0),))))
    holds = [(2 * 4096 + n, EPOCH_MS) for n in range(5)]
    for index, operation in enumerate(
        [
            Lead("n1", ClusterSettings()),
            CreateJobs("r1", jobs),
            Claim("w1", "c1", 1_000, holds[1:4]),
            ReportProgress([(*holds[1], 3 * 4096, b"\x07")]),
            Succeed([Success(*holds[2], 3 * 4096 + 1)]),
            Fail([Failure(*holds[3], 3 * 4096 + 2, non_retryable=True)]),
            ConfigureQueue("q", 0, QueueChange("", 2, 1, RateLimit(1, 1_000, 5))),
            InstructWorker("w1", "quiet"),
            RaiseLevel(1, SUPPORTED_LEVEL),
            Idempotent("a1", b"f", InstructWorker("w2", "quiet")),
        ],
        1,
    ):
        assert machine.apply(index, encode_entry(EPOCH_MS, [operation])).halt is None
    return machine


DUMP = list(populated_state().dump())
DIGEST = populated_state().digest()


def apply_fuzz(entry: bytes) -> StateMachine:
    machine = StateMachine()
    machine.load(DUMP)
    index = machine.applied_index + 1
    applied = machine.apply(index, entry)
    if applied.halt is not None:
        assert machine.digest() == DIGEST
        assert (applied.results, applied.touched) == ([], [])
    else:
        again = StateMachine()
        again.load(list(machine.dump()))
        assert again.digest() == machine.digest()
        check_sizes(machine)
        after = encode_entry(EPOCH_MS, [Lead("n1", ClusterSettings()), CreateJobs("", [])])
        assert machine.apply(index + 1, after).halt is None
    return machine


INTEGERS = [
    *(0, 1, 2, 5, 100, -1, 2**31, 2**53, 2**62, 2**63 - 1, -(2**63), 2**64 - 1),
    *range(2 * 4096, 2 * 4096 + 6),
    *range(3 * 4096, 3 * 4096 + 4),
    *(EPOCH_MS - 1, EPOCH_MS, EPOCH_MS + 1, EPOCH_MS + 1_000),
]
TEXTS = ["", "q", "k1", "k2", "r1", "c1", "x" * 300, "é\x00", "UTC", "read"]
BLOBS = [b"", b"f", b"g", bytes(32), bytes(100), bytes(1_100)]
WRONG = [None, True, 1.5, float("nan"), "text", b"bytes", [], [[[]]], {}, {"a": 1}, -1]


def hostile(kind: msgspec.inspect.Type, rng: random.Random, wrong: float) -> object:
    """A random encoded value of a field's type, occasionally of a wrong type."""
    if rng.random() < wrong:
        return rng.choice(WRONG)
    match kind:
        case msgspec.inspect.IntType():
            return rng.choice(INTEGERS)
        case msgspec.inspect.StrType():
            return rng.choice(TEXTS)
        case msgspec.inspect.BytesType():
            return rng.choice(BLOBS)
        case msgspec.inspect.EnumType(cls=members):
            return rng.choice(list(members))
        case msgspec.inspect.LiteralType(values=literals):
            return rng.choice(literals)
        case msgspec.inspect.BoolType():
            return rng.choice([True, False])
        case msgspec.inspect.NoneType():
            return None
        case msgspec.inspect.TupleType(item_types=items):
            return [hostile(item, rng, wrong) for item in items]
        case (
            msgspec.inspect.ListType(item_type=item) | msgspec.inspect.VarTupleType(item_type=item)
        ):
            return [hostile(item, rng, wrong) for _ in range(rng.randrange(4))]
        case msgspec.inspect.UnionType(types=types):
            return hostile(rng.choice(types), rng, wrong)
        case (
            msgspec.inspect.StructType(fields=fields)
            | msgspec.inspect.NamedTupleType(fields=fields)
        ):
            # Fields at the end may be missing, as from an older release.
            required_count = sum(field.required for field in fields)
            given_fields = fields[: rng.randint(required_count, len(fields))]
            values = [hostile(field.type, rng, wrong) for field in given_fields]
            tag = getattr(kind, "tag", None)
            return values if tag is None else [tag, *values]
    raise AssertionError(f"no values for {kind}")


OPERATIONS = msgspec.inspect.type_info(AnyOperation)


@pytest.mark.parametrize("wrong", [0.0, 0.02])
@pytest.mark.parametrize("seed", range(4))
def test_random_invalid_operations_are_rejected_or_halt_without_raising(seed, wrong):
    rng = random.Random(seed)
    applied = 0
    for _ in range(100):
        operations = [hostile(OPERATIONS, rng, wrong) for _ in range(rng.randint(1, 3))]
        machine = apply_fuzz(msgspec.msgpack.encode([rng.choice(INTEGERS[:12]), operations]))
        applied += machine.halted is None
        assert machine.halted is None or "Error" not in machine.halted.replace(
            "ValidationError", ""
        ).replace("DecodeError", "")
    assert applied > 10


@given(st.binary(max_size=200))
def test_garbage_log_entry_halts_the_state_machine_and_changes_nothing(garbage):
    apply_fuzz(garbage)


VALID_ENTRY = encode_entry(
    EPOCH_MS + 1,
    [
        CreateJobs("r2", [NewJob("q", b"payload", idempotency_key="k9", fingerprint=b"f")]),
        Claim("w", "c2", 1_000, [(2 * 4096, EPOCH_MS)]),
        Succeed([Success(2 * 4096 + 1, EPOCH_MS, 3 * 4096, b"ok")]),
    ],
)


@given(st.integers(0, len(VALID_ENTRY) - 1), st.integers(0, 255), st.booleans())
@settings(max_examples=100)
def test_corrupted_log_entry_is_applied_completely_or_not_at_all(at, byte, cut):
    apply_fuzz(
        VALID_ENTRY[:at] if cut else VALID_ENTRY[:at] + bytes([byte]) + VALID_ENTRY[at + 1 :]
    )


def test_fuzzer_covers_every_operation_type():
    assert isinstance(OPERATIONS, msgspec.inspect.UnionType)
    assert len(OPERATIONS.types) == len(_RULES)


@given(st.lists(st.binary(max_size=60), max_size=5))
def test_garbage_snapshot_is_rejected(chunks):
    with pytest.raises(ValueError, match="invalid snapshot"):
        StateMachine().load(chunks)


@given(st.data())
@settings(max_examples=100)
def test_corrupted_snapshot_is_rejected_or_loads_as_a_consistent_state(data):
    at = data.draw(st.integers(0, len(DUMP) - 1))
    chunk = bytearray(DUMP[at])
    chunk[data.draw(st.integers(0, len(chunk) - 1))] = data.draw(st.integers(0, 255))
    machine = StateMachine()
    try:
        machine.load([*DUMP[:at], bytes(chunk), *DUMP[at + 1 :]])
    except ValueError, LevelTooHigh:
        return
    again = StateMachine()
    again.load(list(machine.dump()))
    assert again.digest() == machine.digest()
