"""Durable tasks read Python's internals only in `observed/`."""

import ast
import re
from pathlib import Path

import pytest

DURABLE = Path(__file__).resolve().parents[2] / "client" / "durable"
OBSERVED = sorted((DURABLE / "observed").rglob("*.py"))

INTERNALS = re.compile(
    r"(f|tb|co|cr|gi|ag)_[a-z]+|__(closure|code|globals)__|cell_contents|get_(coro|stack)"
    r"|(gc|dis|ctypes|linecache|traceback)\..*|sys\.set(trace|profile)|asyncio\.\w+_call_graph"
    r"|inspect\.(stack|trace|\w*(frame|closure|source|locals)\w*)"
)
PRIVATE = re.compile(r"_[a-z]\w*")
ALLOWED_PRIVATE = {
    "methods/transactions/call.py": {"_has_store"},
    "methods/job_waits.py": {"_result_type"},
    "record/calls.py": {"_decode"},
    "record/error_copies.py": {"_content"},  # of an HTTP response; the others are Timeball's own
    "record/handles.py": {"_app"},
}


def names_in(node: ast.AST) -> list[str]:
    match node:
        case ast.Attribute(ast.Name("self" | "cls")):
            return []
        case ast.Attribute(ast.Name(owner), name):
            return [name, f"{owner}.{name}"]
        case ast.Attribute(_, name) | ast.Constant(str(name)):
            return [name]
        case ast.Import(aliases):
            return [f"{alias.name}.*" for alias in aliases]
        case ast.ImportFrom(module, aliases):
            return [name for alias in aliases for name in (alias.name, f"{module}.{alias.name}")]
    return []


def internals_in(source: str) -> set[str]:
    """Return the names that reach frames, closures or the private state of another object."""
    names = {name for node in ast.walk(ast.parse(source)) for name in names_in(node)}
    names -= {"_replace", "_asdict", "_fields"}  # public in a named tuple
    return {name for name in names if INTERNALS.fullmatch(name) or PRIVATE.fullmatch(name)}


@pytest.mark.parametrize(
    "source",
    [
        "sys._getframe(1)",
        "inspect.stack()",
        "from inspect import currentframe",
        "import gc as collector",
        "error.__traceback__.tb_frame",
        "callback.__closure__",
        "self._task._fut_waiter",
        "getattr(loop, '_ready', None)",
        "vars(loop)['_scheduled']",
    ],
)
def test_reads_of_internals_are_recognised(source: str) -> None:
    assert internals_in(source)


def test_only_the_observed_package_reads_internals() -> None:
    found = {
        path.relative_to(DURABLE).as_posix(): names
        for path in DURABLE.rglob("*.py")
        if path not in OBSERVED and (names := internals_in(path.read_text()))
    }
    assert found == ALLOWED_PRIVATE
