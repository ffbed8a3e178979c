"""Removes each safety rule in turn, in a copy of the source, and checks that its tests fail.

Usage: `PYTHONPATH=tests python tests/mutants/run.py [OPTIONS]`; see `--help`.

The tests must first pass on the unchanged source. A mutant is caught when each of its tests fails.
A run that fails before its tests start (a module that cannot be imported) proves nothing. Neither
does a timeout, unless the mutant is marked `hangs`, nor a NameError, AttributeError or ImportError,
which means that the patch is broken. Exits with 1 unless all mutants are caught.

`--tier` asks what a part of the suite would notice. Only the mutant's tests in that tier run, and
one failure is enough.
"""

import argparse
import os
import queue
import random
import re
import resource
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest

from mutants import broken_patch, forking
from mutants.mutant import Mutant
from mutants.table import MUTANTS

ROOT = Path(__file__).resolve().parents[2]
LAYERS = ("client", "wheel", "cluster", "bench")
MEMORY_BYTES = 4 * 1024**3
"""Memory limit of a run, so that a runaway mutant cannot exhaust the machine."""
NO_TESTS = pytest.ExitCode.NO_TESTS_COLLECTED


class Run(NamedTuple):
    """The result of one pytest run."""

    code: int | None
    """The exit code of pytest, or None after a timeout."""
    failed: frozenset[str]
    """Test functions that failed."""
    output: str
    stale_names: Sequence[str] = ()
    """Errors that show a broken patch."""


class Outcome(NamedTuple):
    """The result for one mutant."""

    mutant: Mutant
    caught: bool
    why: str
    """The tests that failed, or the reason why the mutant was not caught."""
    took_s: float


class Copy:
    """A copy of the tree, from which `timeball` is imported instead of the checkout."""

    def __init__(self, directory: Path, tier: str | None = None) -> None:
        self._tier = tier
        self.root = directory / "tree"
        # Bytecode is copied too, except pytest's, which keeps the path of its source.
        unwanted = shutil.ignore_patterns("*-pytest-*.pyc", "*.so", ".*")
        for name in (*LAYERS, "tests"):
            shutil.copytree(ROOT / name, self.root / name, ignore=unwanted)
        shutil.copy(ROOT / "pyproject.toml", self.root)
        packages = directory / "packages" / "timeball"
        packages.mkdir(parents=True)
        for source in (
            *(self.root / "client/toplevel").iterdir(),
            *map(self.root.joinpath, LAYERS),
        ):
            (packages / source.name).symlink_to(source)
        self._stale_names = directory / "stale-names"
        self._log = directory / "pytest-output"
        self._forks: Connection | None = None
        self._environment = {
            **os.environ,
            broken_patch.REPORT_FILE: str(self._stale_names),
            "PYTHONPATH": f"{packages.parent}{os.pathsep}{self.root / 'tests'}",
            "PYTHONSAFEPATH": "1",
            "COLUMNS": "1000",  # so that test names are not truncated
        }
        self._second = int(time.time())
        self._check_imports()

    def _check_imports(self) -> None:
        imported = subprocess.run(
            [sys.executable, "-c", "import timeball.cluster as c; print(c.__file__)"],
            env=self._environment, capture_output=True, text=True, check=True,
        ).stdout  # fmt: skip
        if Path(imported.strip()).resolve() != (self.root / "cluster/__init__.py").resolve():
            raise RuntimeError(f"imported {imported} instead of the copy")

    def _start_pytest(self, arguments: Sequence[str], **options) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "pytest", "-q", "--tb=no", "-rfE"]
        command += ["-p", "no:cacheprovider", "--timeout=0", "--hypothesis-profile=mutants"]
        command += ["--tier", self._tier] if self._tier else []
        process = subprocess.Popen(
            [*command, *arguments], cwd=self.root, text=True, start_new_session=True,
            stderr=subprocess.STDOUT, **options,
        )  # fmt: skip
        resource.prlimit(process.pid, resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))
        return process

    def test(self, node_ids: Sequence[str], limit_s: float) -> Run:
        """Run tests in a new process."""
        self._stale_names.write_text("")
        # Without its own directory, pytest would spend the time on deleting earlier runs' files.
        with (
            TemporaryDirectory() as temporary,
            self._start_pytest(
                [f"--basetemp={temporary}/t", *node_ids],
                env=self._environment,
                stdout=subprocess.PIPE,
            ) as process,
        ):
            forking.limit_cpu(process.pid, limit_s)
            try:
                output, _ = process.communicate(timeout=limit_s)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGKILL)
                return self._run_of(None, process.communicate()[0])
        return self._run_of(process.returncode, output)

    @contextmanager
    def collected(self, node_ids: Sequence[str]) -> Iterator[None]:
        """Keep a process that has collected these tests, for `test_in_fork`."""
        files = sorted({node_id.partition("::")[0] for node_id in node_ids})
        ours, theirs = Pipe()
        with theirs, self._log.open("w") as log, TemporaryDirectory() as temporary:
            process = self._start_pytest(
                ["-p", forking.__name__, f"--basetemp={temporary}/t", *files],
                env={**self._environment, forking.CONNECTION: str(theirs.fileno())},
                pass_fds=[theirs.fileno()], stdout=log,
            )  # fmt: skip
            theirs.close()
            with process, ours:
                self._forks = ours
                try:
                    yield
                finally:
                    self._forks = None

    def test_in_fork(self, node_ids: Sequence[str], limit_s: float, place: str = "") -> Run:
        """Run collected tests, with the function at `place` as its file has it now."""
        self._stale_names.write_text("")
        try:
            self._forks.send((set(node_ids), place, limit_s))
            return self._run_of(*self._forks.recv())
        except EOFError, ConnectionError:
            return self._run_of(2, self._log.read_text("utf-8"))

    def _run_of(self, code: int | None, output: str) -> Run:
        failed = re.findall(r"^FAILED [\w/.]+::(\w+)", output, re.MULTILINE)
        return Run(code, frozenset(failed), output, self._stale_names_in(output))

    def _stale_names_in(self, output: str) -> list[str]:
        failures = rf"^(?:(?:FAILED|ERROR) .*? - |E +)((?:{broken_patch.NAMES}):.*)"
        reported = self._stale_names.read_text("utf-8").splitlines()
        return [*reported, *re.findall(failures, output, re.MULTILINE)]

    def mutated(self, mutant: Mutant) -> str:
        """Return the source of the mutant's module, without the rule."""
        source = mutant.applied_to((self.root / mutant.file).read_text("utf-8"))
        return broken_patch.watched(source, mutant.place.partition("::")[2])

    def judge(self, mutant: Mutant, mutated: str, limit_s: float) -> Outcome:
        """Run a mutant's tests with `mutated` as its module, then restore the original."""
        path = self.root / mutant.file
        source = path.read_text("utf-8")
        began = time.monotonic()
        self._write(path, mutated)
        try:
            node_ids = mutant.node_ids(ROOT)
            run = self._forks and self.test_in_fork(node_ids, limit_s, mutant.place)
            if not run or not (run.code == NO_TESTS or verdict(mutant, run, self._tier)[0]):
                run = self.test(node_ids, limit_s)
        finally:
            self._write(path, source)
        caught, why = verdict(mutant, run, self._tier)
        return Outcome(mutant, caught, why, time.monotonic() - began)

    def _write(self, path: Path, source: str) -> None:
        """Write a module with a distinct mtime.

        Python validates cached bytecode by the source's size and its mtime in whole seconds.
        """
        path.write_text(source, "utf-8")
        self._second += 1
        os.utime(path, (self._second, self._second))


def verdict(mutant: Mutant, run: Run, tier: str | None = None) -> tuple[bool, str]:
    """Return whether the run caught the mutant, and the evidence or the reason why not."""
    if run.stale_names:
        return False, f"the patch is broken: {run.stale_names[0]}"
    if run.code is None:
        return mutant.hangs, "did not end in time"
    if run.code == NO_TESTS:
        return False, f"no test selected: {', '.join(mutant.tests)}"
    passed = [test for test in mutant.tests if test not in run.failed]
    if run.code not in (0, 1):
        last = run.output.strip().rpartition("\n")[2]
        return False, f"the run broke with code {run.code}: {last}"
    if passed and not (tier and run.failed):
        return False, f"passed without the rule: {', '.join(passed)}"
    return True, ", ".join(sorted(run.failed))


def judge_all(
    mutants: Sequence[Mutant], copies: Sequence[Copy], limit_s: float
) -> Iterable[Outcome]:
    """Yield the outcomes in order. Raises RuntimeError if a test fails without a mutation."""
    idle: queue.Queue[Copy] = queue.Queue()
    for copy in copies:
        idle.put(copy)

    def judge(mutant: Mutant, mutated: str) -> Outcome:
        copy = idle.get()
        try:
            return copy.judge(mutant, mutated, limit_s)
        finally:
            idle.put(copy)

    node_ids = sorted({test for mutant in mutants for test in mutant.node_ids(ROOT)})

    def test_unchanged(number: int) -> Run:
        """Run a share of the tests. Each copy has loaded the unchanged source afterwards."""
        return copies[number].test_in_fork(node_ids[number :: len(copies)], limit_s * 20)

    with ExitStack() as stack:
        for copy in copies:
            stack.enter_context(copy.collected(node_ids))
        pool = ThreadPoolExecutor(len(copies))
        # An interrupt waits only for the runs in progress.
        stack.callback(pool.shutdown, cancel_futures=True)
        runs = list(pool.map(test_unchanged, range(len(copies))))
        if any(run.code not in (0, NO_TESTS) for run in runs):
            output = "\n".join(run.output for run in runs)
            raise RuntimeError(f"the tests must pass before a rule is removed:\n{output}")
        modules = [copies[0].mutated(mutant) for mutant in mutants]
        yield from pool.map(judge, mutants, modules)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--only", nargs="*", default=[""], help="mutants whose name or place contains one of these"
    )
    parser.add_argument("--sample", type=int, metavar="N", help="only N of them, chosen at random")
    parser.add_argument("--seed", type=int, default=0, help="of the sample")
    parser.add_argument("--tier", metavar="NAME", help="run only the tests of this tier")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="runs at once")
    parser.add_argument("--limit-s", type=float, default=120.0, help="of one run, in seconds")
    chosen = parser.parse_args(arguments)
    mutants = [
        one for one in MUTANTS if any(word in f"{one.name} {one.place}" for word in chosen.only)
    ]
    if not mutants:
        parser.error(f"no mutant matches any of {chosen.only}")
    if chosen.sample is not None:
        if not 0 < chosen.sample <= len(mutants):
            parser.error(f"--sample must be between 1 and {len(mutants)}")
        mutants = random.Random(chosen.seed).sample(mutants, chosen.sample)
    survived = 0
    with TemporaryDirectory(prefix="timeball-mutants-") as directory:
        try:
            copies = [
                Copy(Path(directory) / str(number), chosen.tier) for number in range(chosen.jobs)
            ]
            for one in judge_all(mutants, copies, chosen.limit_s):
                survived += not one.caught
                word = "caught" if one.caught else "SURVIVED"
                print(f"{word:8} {one.took_s:5.1f} s  {one.mutant.name}: {one.mutant.rule}")
                if not one.caught:
                    print(f"{'':18}{one.mutant.place}: {one.why}")
                sys.stdout.flush()
        except (RuntimeError, ValueError) as error:
            print(error)
            return 2
    print(f"mutants: {len(mutants)} caught: {len(mutants) - survived} survived: {survived}")
    return 1 if survived else 0


if __name__ == "__main__":
    sys.exit(main())
