"""The compiled and the interpreted core behave identically.

Nodes of one cluster may run either. So the same entries must produce the same state, snapshot,
results, events and halt messages in both, and a leader must propose and respond the same. One side
is this process, the other a process that imports a copy of the sources.

In a build made with TIMEBALL_COMPILE=0, or without a C compiler, both sides are interpreted. The
tests then compare two processes whose strings hash differently, which must not matter either.
"""

import importlib.util
import os
import random
import shutil
import subprocess
import sys
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import msgspec
import pytest

from properties.test_state_fuzz import DUMP, INTEGERS, OPERATIONS, hostile
from properties.test_state_model import Driver
from support.core_replay import Came, Life, Work, do
from support.state_model import EPOCH_MS
from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.schema.definitions import KeyRule, Options, RetryPolicy
from timeball.cluster.state.schema.operations import (
    Claim,
    CreateJobs,
    Fail,
    Failure,
    Lead,
    NewJob,
    Start,
    Succeed,
    Success,
    encode_entry,
)
from timeball.cluster.state.schema.settings import ClusterSettings

pytestmark = pytest.mark.timeout(600)  # the first test's fixtures run the workload twice

ROOT = Path(__file__).resolve().parents[2]
LAYERS = ("client", "wheel", "cluster")
STEPS = 400
DAYS = 15
HOSTILE, HOSTILE_ENTRIES = 20, 120


class RecordingMachine(StateMachine):
    """Records the entries that it applies."""

    def __init__(self) -> None:
        super().__init__()
        self.entries: list[tuple[int, bytes]] = []

    def apply(self, index: int, entry: bytes) -> ApplyResult:
        self.entries.append((index, entry))
        return super().apply(index, entry)


def model_entries(seed: int) -> Life:
    """Valid operations, as the model generates them (see `test_state_model`)."""
    driver = Driver(random.Random(seed).choice)
    driver.one = noted = RecordingMachine()
    driver.compare = driver.mirror = lambda _: None
    driver.lead()
    for _ in range(STEPS):
        driver.step()
    return Life([], noted.entries)


def recorded_entries(journal: Path) -> Life:
    """What an earlier release recorded (see `tests/compatibility/golden`)."""
    spec = importlib.util.spec_from_file_location("golden_record", journal.parent / "record.py")
    assert spec is not None
    assert spec.loader is not None
    record = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(record)
    return Life([], record.load(journal))


def hostile_entries(seed: int, wrong: float) -> Life:
    """Well-formed operations with extreme values, and some with wrong types."""
    rng = random.Random(seed)
    entries = []
    for index in range(20, 20 + HOSTILE_ENTRIES):
        operations = [hostile(OPERATIONS, rng, wrong) for _ in range(rng.randint(1, 3))]
        now_ms = rng.choice([EPOCH_MS, EPOCH_MS + index * 700, *INTEGERS[:4]])
        entries.append((index, msgspec.msgpack.encode([now_ms, operations])))
    return Life(DUMP, entries)


def large_number_entries(base: int) -> Life:
    """An index so high that ids and tokens exceed the compiled core's tagged integers, with texts
    and attempts beyond their limits.
    """
    policy = RetryPolicy(2**31 - 1, 1, 10_000, 1_000, 100)
    jobs = [
        NewJob("q", b"x", retry=policy, idempotency_key="k", fingerprint=b"f" * 64),
        NewJob("é" * 200, b"", options=Options("k\U0001f600", ("a",)), partition_key="p"),
        NewJob("q", b"", idempotency_key="held", key_rule=KeyRule(until_ended=True)),
    ]
    first = (base + 2) * 4096
    hold = (first, EPOCH_MS)
    steps: list[list[object]] = [[Lead("n1", ClusterSettings())], [CreateJobs("r", jobs)]]
    for attempt in range(40):
        token = (base + 2 * attempt + 3) * 4096
        steps += [
            [Claim("w\U0001f600" * 150, f"c{attempt}", 10_000, [hold, (first + 2, 0)])],
            [
                Start([(*hold, token)]),
                Fail([Failure(*hold, token, "E" * 300, "m" * 3_000, backtrace="é" * 9_000)]),
            ],
        ]
    steps += [[Succeed([Success(*hold, token, b"late")])], [CreateJobs("r", jobs)]]
    return Life(
        [],
        [
            (base + number, encode_entry(EPOCH_MS + 5_000 * (number - 2), step))
            for number, step in enumerate(steps, 1)
        ],
    )


@pytest.fixture(scope="module")
def work(compiled_modules: list[Path]) -> tuple[list[str], Work]:
    """The workload for both cores, with the name of each entry sequence."""
    lives = {f"modelled-{seed}": model_entries(seed) for seed in range(12)}
    for journal in sorted((ROOT / "tests/compatibility/golden").glob("level-*.journal")):
        lives[f"recorded-{journal.stem}"] = recorded_entries(journal)
    for seed in range(HOSTILE):
        lives[f"hostile-{seed}"] = hostile_entries(seed, 0.002 * (seed % 8))
    for bits in (40, 50, 51):
        lives[f"large-{bits}"] = large_number_entries(2**bits - 20)
    modules = [".".join(("timeball", *path.with_suffix("").parts)) for path in compiled_modules]
    return list(lives), Work(modules, list(lives.values()), list(range(DAYS)), list(range(10)))


@pytest.fixture(scope="module")
def in_this_process(work: tuple[list[str], Work]) -> Came:
    """The results in this process."""
    return do(work[1])


@pytest.fixture(scope="module")
def in_interpreted_copy(
    work: tuple[list[str], Work], tmp_path_factory: pytest.TempPathFactory
) -> Came:
    """The results in a process that imports an uncompiled copy of the sources."""
    packages = tmp_path_factory.mktemp("interpreted")
    unwanted = shutil.ignore_patterns(*(f"*{suffix}" for suffix in EXTENSION_SUFFIXES))
    shutil.copytree(ROOT / "client/toplevel", packages / "timeball")
    for layer in LAYERS:
        shutil.copytree(ROOT / layer, packages / "timeball" / layer, ignore=unwanted)
    paths = [str(packages), str(ROOT / "tests")]
    done = subprocess.run(
        [sys.executable, "-P", ROOT / "tests/support/core_replay.py"],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(paths), "PYTHONHASHSEED": "7"},
        input=msgspec.msgpack.encode(work[1]), capture_output=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr.decode()
    return msgspec.msgpack.decode(done.stdout, type=Came)


def test_core_comparison_runs_one_compiled_and_one_interpreted_core(
    work, in_this_process: Came, in_interpreted_copy: Came
) -> None:
    modules = work[1].modules
    compiled = [name for name in modules if has_compiled_extension(name)]
    assert compiled in ([], modules), "compiled as a whole, or not at all"
    assert in_this_process.compiled == compiled
    assert in_interpreted_copy.compiled == []


def has_compiled_extension(name: str) -> bool:
    """Whether a compiled extension exists next to the source of a module."""
    source = ROOT.joinpath(*name.split(".")[1:])
    return any(source.with_name(source.name + suffix).exists() for suffix in EXTENSION_SUFFIXES)


def test_compiled_and_interpreted_cores_apply_the_same_entries_identically(
    work, in_this_process: Came, in_interpreted_copy: Came
) -> None:
    for name, ours, theirs in zip(
        work[0], in_this_process.lives, in_interpreted_copy.lives, strict=True
    ):
        for place, (one, other) in enumerate(zip(ours, theirs, strict=True)):
            assert one == other, f"{name}, line {place}"


def test_only_a_minority_of_the_generated_entries_halt_the_state_machine(
    work, in_this_process: Came
) -> None:
    halts = dict(zip(work[0], in_this_process.halts, strict=True))
    # At index 2**51 ids exceed a machine word, and results cannot be remembered.
    assert {name for name, number in halts.items() if number} <= {
        "large-51",
        *(f"hostile-{seed}" for seed in range(HOSTILE)),
    }
    assert HOSTILE < sum(halts.values()) < HOSTILE * HOSTILE_ENTRIES / 2


def test_compiled_and_interpreted_cores_dispatch_identically(
    work, in_this_process: Came, in_interpreted_copy: Came
) -> None:
    for seed, ours, theirs in zip(
        work[1].days, in_this_process.days, in_interpreted_copy.days, strict=True
    ):
        for place, (one, other) in enumerate(zip(ours, theirs, strict=True)):
            assert one == other, f"day {seed}, line {place}"


def test_compiled_and_interpreted_cores_compute_alike_beyond_64_bits(
    work, in_this_process: Came, in_interpreted_copy: Came
) -> None:
    for seed, ours, theirs in zip(
        work[1].sums, in_this_process.sums, in_interpreted_copy.sums, strict=True
    ):
        for place, (one, other) in enumerate(zip(ours, theirs, strict=True)):
            assert one == other, f"seed {seed}, line {place}"
