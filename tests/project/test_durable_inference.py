"""One page lists all that the client patches, or reads of Python's and libraries' internals."""

import ast
import functools
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
CLIENT = ROOT / "client"
PAGE = ROOT / "docs" / "internals" / "patches.md"

READS = re.compile(
    r"(?!f_(bavail|favail|files|frsize)$)"  # these are of `statvfs`, not of a frame
    r"(f|tb|co|cr|gi|ag)_[a-z]+|__(closure|code|globals)__|cell_contents|get_(coro|stack)"
    r"|(ast|gc|dis|ctypes|linecache)\..*|traceback\.(walk|extract|\w+_stack|clear).*"
    r"|get_(source|data)"
    r"|inspect\.(stack|trace|\w*(frame|closure|source|locals)\w*)|asyncio\.\w+_call_graph"
)
PATCHES = re.compile(
    r"set_task_factory|setLogRecordFactory|meta_path|register_at_fork|execute_wrappers?|event_hooks"
    r"|FileIO\.write|event\.listen\w*|signal\.signal|sys\.(set\w+|addaudithook)|threading\.set\w+|=.+"
    r"|run_and_clear_commit_hooks|SyncToAsync\.threadlocal"
)
PRIVATE = re.compile(r"_(?!timeball_|replace$|asdict$|fields$|field_defaults$)[a-z]\w*")
"""The exceptions are Timeball's own marks, and the public members of a named tuple."""


def nodes_of(source: str) -> list[ast.AST]:
    """Leave out the constants and the plain reads of variables, which are most of a module."""
    nodes = (x for x in ast.walk(ast.parse(source)) if type(x) not in (ast.Load, ast.Constant))
    return [x for x in nodes if type(x) is not ast.Name or type(x.ctx) is ast.Store]


def names_in(node: ast.AST, foreign: set[str]) -> list[str]:
    """Return the names that a node uses. A replaced member of a `foreign` name starts with "="."""
    match node:
        case ast.Attribute(ast.Name(owner), name, ast.Store() | ast.Del()) if owner in foreign:
            return [f"={owner}.{name}"]
        case ast.Call(ast.Name("vars" | "setattr"), [ast.Name(owner), *_]) if owner in foreign:
            return [f"={owner}"]
        case ast.Attribute(_, "__class__", ast.Store()):
            return ["=__class__"]
        case ast.Attribute(ast.Name(owner), name):
            return [name, f"{owner}.{name}"]
        case ast.Attribute(_, name) | ast.keyword(str(name)):
            return [name]
        case ast.Call(ast.Name("getattr" | "hasattr" | "setattr"), [_, ast.Constant(name), *_]):
            return [name]
        case ast.Subscript(ast.Call(ast.Name("vars")), ast.Constant(str(name))):
            return [name]
        case ast.ImportFrom(module, aliases):
            return [name for alias in aliases for name in (alias.name, f"{module}.{alias.name}")]
        case ast.Import(aliases):
            return [f"{alias.name}.*" for alias in aliases]
    return []


def imported_in(nodes: list[ast.AST]) -> Iterator[str]:
    for node in nodes:
        module = getattr(node, "module", None) or ""
        if isinstance(node, ast.Import | ast.ImportFrom) and not module.startswith("timeball"):
            yield from (alias.asname or alias.name for alias in node.names)


def defined_in(nodes: list[ast.AST]) -> Iterator[str]:
    for node in nodes:
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.Name(name, ast.Store()):
                yield name
            case ast.Attribute(ast.Name("self" | "cls"), name, ast.Store()):
                yield name


def internals_in(nodes: list[ast.AST], own: frozenset[str] = frozenset()) -> set[str]:
    """Return what patches Python or a library, or reaches frames, source or private state."""
    foreign = {"loop", *imported_in(nodes)}
    names = {name for node in nodes for name in names_in(node, foreign)}
    private = set(filter(PRIVATE.fullmatch, names - own))
    return private | {name for name in names if READS.fullmatch(name) or PATCHES.fullmatch(name)}


@functools.cache
def internals_by_module() -> dict[str, set[str]]:
    modules = {
        path.relative_to(CLIENT).as_posix(): nodes_of(path.read_text())
        for path in CLIENT.rglob("*.py")
    }
    own = frozenset(name for nodes in modules.values() for name in defined_in(nodes))
    return {path: names for path, nodes in modules.items() if (names := internals_in(nodes, own))}


@pytest.mark.parametrize(
    "source",
    [
        "sys._getframe(1)",
        "inspect.stack()",
        "from inspect import currentframe",
        "import gc as collector",
        "import linecache",
        "error.__traceback__.tb_frame",
        "callback.__closure__",
        "self._task._fut_waiter",
        "getattr(loop, '_ready', None)",
        "vars(model)['_fetch']",
        "vars(loop).update(call_at=call_at)",
        "from threading import Thread; Thread.start = start",
        "import time; del time.sleep",
        "future.__class__ = Observed",
        "event.listen(Session, 'after_flush', note)",
    ],
)
def test_patches_and_reads_of_internals_are_recognised(source: str) -> None:
    assert internals_in(nodes_of(source))


def test_the_page_lists_exactly_the_modules_that_patch_or_read_internals() -> None:
    rows = [line for line in PAGE.read_text().splitlines() if line.startswith("|")]
    listed = set(re.findall(r"`([\w/]+\.py)`", "\n".join(rows)))
    found = internals_by_module()
    assert {path: names for path, names in found.items() if path not in listed} == {}
    assert listed - found.keys() == set()


def test_of_durable_tasks_only_the_observed_package_reads_frames() -> None:
    found = {
        path
        for path, names in internals_by_module().items()
        if path.startswith("durable/") and any(map(READS.fullmatch, names))
    }
    assert found == {"durable/observed/introspection.py", "durable/observed/user_line.py"}
