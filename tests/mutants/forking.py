"""A pytest plugin that collects tests once, and runs each request of the runner in a fork.

Starting pytest takes much longer than most mutants' tests. A fork has the original module
loaded, so it replaces the code of the mutated function. That misses a patch which acts at import,
so the runner tries a mutant that survives here again in a new process.
"""

import gc
import os
import resource
import signal
import traceback
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from itertools import pairwise
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from types import CodeType, FunctionType

import pytest

CONNECTION = "TIMEBALL_MUTANT_CONNECTION"
"""The environment variable with the descriptor on which requests arrive."""
_failed_reports: list[pytest.TestReport] = []


def limit_cpu(pid: int, limit_s: float) -> None:
    """End an endless loop in a process, even if the runner is killed."""
    cpu_s = int(2 * limit_s) + 1
    resource.prlimit(pid, resource.RLIMIT_CPU, (cpu_s, cpu_s))


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    """Respond to each request with pytest's exit code, or None after a timeout, and a summary."""
    if session.testsfailed:
        return None  # pytest reports the errors of the collection
    functions = _functions_by_place()
    with Connection(int(os.environ.pop(CONNECTION))) as runner, suppress(EOFError):
        while True:
            node_ids, place, limit_s = runner.recv()
            items = [item for item in session.items if _test_of(item) in node_ids]
            runner.send(_run_in_fork(items, functions.get(place, ()), limit_s))
    return True


def _test_of(item: pytest.Item) -> str:
    return item.nodeid.partition("[")[0]


def _functions_by_place() -> dict[str, list[FunctionType]]:
    """Return all loaded functions, also those behind decorators, by `Mutant.place`."""
    relative = cache(lambda file: os.path.relpath(os.path.realpath(file)))
    found: dict[str, list[FunctionType]] = {}
    gc.unfreeze()
    for one in gc.get_objects():
        if type(one) is FunctionType:
            code = one.__code__
            found.setdefault(f"{relative(code.co_filename)}::{code.co_qualname}", []).append(one)
    gc.freeze()
    return found


def _run_in_fork(
    items: Sequence[pytest.Item], functions: Sequence[FunctionType], limit_s: float
) -> tuple[int | None, str]:
    if not items:
        return pytest.ExitCode.NO_TESTS_COLLECTED, ""
    reader, writer = Pipe(duplex=False)
    if not (pid := os.fork()):
        try:
            os.setsid()
            limit_cpu(0, limit_s)
            for function in functions:
                _reload(function)
            failures = list(_failures_of(items))
            writer.send((int(bool(failures)), "\n".join(failures)))
        except BaseException:  # noqa: BLE001
            writer.send((3, traceback.format_exc()))
        finally:
            os._exit(0)
    writer.close()
    try:
        return reader.recv() if reader.poll(limit_s) else (None, "")
    except EOFError:
        return 3, "the process died"
    finally:
        reader.close()
        os.killpg(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def _reload(function: FunctionType) -> None:
    """Give a function the code that its file has now. Raises if that is ambiguous or cannot fit."""
    old = function.__code__
    source = Path(old.co_filename).read_text("utf-8")
    module = compile(source, old.co_filename, "exec", dont_inherit=True)
    (function.__code__,) = (code for code in _codes_in(module) if _shape(code) == _shape(old))


def _shape(code: CodeType) -> tuple[object, ...]:
    return code.co_qualname, code.co_argcount, code.co_kwonlyargcount, code.co_freevars


def _codes_in(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _codes_in(constant)


def _failures_of(items: Sequence[pytest.Item]) -> Iterator[str]:
    """Run tests, and yield the lines of pytest's summary. One failed case of a test is enough."""
    failed = set()
    for item, following in pairwise([*items, None]):
        if _test_of(item) in failed:
            item.session._setupstate.teardown_exact(following)
            continue
        _failed_reports.clear()
        item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
        for report in _failed_reports:
            if report.when == "call":
                failed.add(_test_of(item))
            crash = getattr(report.longrepr, "reprcrash", None)
            word = "FAILED" if report.when == "call" else "ERROR"
            yield f"{word} {item.nodeid} - {crash.message if crash else report.longrepr}"


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.failed:
        _failed_reports.append(report)
