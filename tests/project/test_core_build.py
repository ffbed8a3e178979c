"""The compiled modules are current, are the ones that run, and avoid unsafe constructs.

mypyc changes the meaning of some constructs (docs/internals/compiled-core.md).
"""

import ast
import gc
import importlib
import linecache
import os
import subprocess
import sys
from importlib.machinery import EXTENSION_SUFFIXES, PathFinder
from pathlib import Path
from types import ModuleType

import msgspec
import pytest

from timeball import cluster
from timeball.cluster.state.schema.operations import NewJob
from timeball.wheel import timing_wheel

ROOT = Path(cluster.__file__).resolve().parents[1]
EAGER = {"all", "any", "dict", "frozenset", "list", "max", "min", "set", "sorted", "sum", "tuple"}
"""Functions that consume a whole generator expression, or stop early without effect."""


def module_of(source: Path) -> ModuleType:
    return importlib.import_module(".".join(("timeball", *source.with_suffix("").parts)))


def compiled_beside(source: Path) -> list[Path]:
    """Return the extension modules that would be imported in place of a source file."""
    stem = ROOT / source.with_suffix("")
    beside = [stem.with_name(stem.name + suffix) for suffix in EXTENSION_SUFFIXES]
    return [path for path in beside if path.exists()]


def shared_code() -> list[Path]:
    """Return the shared library with the code of all compiled modules."""
    return [
        path
        for suffix in EXTENSION_SUFFIXES
        for path in (ROOT / "client").glob(f"*__mypyc{suffix}")
    ]


def test_list_of_compiled_modules_matches_the_pinned_list(compiled_modules: list[Path]) -> None:
    """A module that loses its marker still works, only slower, so the list is pinned."""
    expected = Path(__file__).with_name("compiled_modules.txt").read_text("utf-8").split()
    assert sorted(map(str, compiled_modules)) == expected


def test_core_modules_are_either_all_compiled_or_all_interpreted(
    compiled_modules: list[Path],
) -> None:
    compiled = [source for source in compiled_modules if compiled_beside(source)]
    assert compiled in ([], compiled_modules)
    assert len(shared_code()) == bool(compiled)


def test_no_stale_extension_module_is_left_from_an_earlier_build(
    compiled_modules: list[Path],
) -> None:
    found = {
        path
        for layer in ("client", "wheel", "cluster", "bench")
        for suffix in EXTENSION_SUFFIXES
        for path in (ROOT / layer).rglob(f"*{suffix}")
    }
    known = [path for source in compiled_modules for path in compiled_beside(source)]
    assert found == {*known, *shared_code()}, "run make: this is of an earlier build"


def test_compiled_module_is_imported_instead_of_its_source(compiled_modules: list[Path]) -> None:
    for source in compiled_modules:
        module = module_of(source)
        parent = importlib.import_module(module.__name__.rpartition(".")[0])
        found = PathFinder.find_spec(module.__name__, parent.__path__)
        (expected,) = compiled_beside(source) or [ROOT / source]
        assert found is not None
        assert Path(str(found.origin)).resolve() == expected
        # The directory in `__file__` is unreliable if another compiled module loaded it.
        assert Path(str(module.__file__)).name == expected.name


def test_a_traceback_through_a_compiled_module_does_not_warn(compiled_modules: list[Path]) -> None:
    for source in compiled_modules:
        assert linecache.lazycache(f"unread/{source}", vars(module_of(source)))


def test_no_compiled_module_is_older_than_its_source(compiled_modules: list[Path]) -> None:
    for source in compiled_modules:
        changed_ns = (ROOT / source).stat().st_mtime_ns
        for built in (*compiled_beside(source), *shared_code()):
            assert built.stat().st_mtime_ns >= changed_ns, f"{source} was edited: run make"


@pytest.mark.slow
def test_compiled_client_modules_need_no_dependency_of_the_server(
    compiled_modules: list[Path],
) -> None:
    names = [module_of(path).__name__ for path in compiled_modules if path.parts[0] == "client"]
    missing = ["mypy_extensions", "librt", "uvloop", "timeball.wheel", "timeball.cluster"]
    program = f"import sys; sys.modules |= dict.fromkeys({missing}); import {', '.join(names)}"
    subprocess.run([sys.executable, "-P", "-c", program], check=True)


@pytest.mark.parametrize(
    "call",
    ["(_m, type, value, traceback, NULL)", 'PyObject_SetAttrString(modobj, "__loader__", loader)'],
)
def test_mypyc_has_the_calls_that_the_build_replaces(call: str) -> None:
    runtime = Path(importlib.import_module("mypyc").__path__[0], "lib-rt/misc_ops.c")
    assert call in (ROOT / "setup.py").read_text()
    assert runtime.read_text().count(call) == 1


def test_running_core_matches_the_requested_compile_setting() -> None:
    """`make` exports its choice, so a run meant for the compiled core cannot fall back."""
    compiled = not timing_wheel.__file__.endswith(".py")
    assert os.environ.get("TIMEBALL_COMPILE", str(int(compiled))) == str(int(compiled))


def test_compiled_modules_have_no_lazily_consumed_generator_expression(
    compiled_modules: list[Path],
) -> None:
    """mypyc evaluates a generator expression eagerly, as a list."""
    lazy = [
        f"{source}:{node.lineno}: {ast.unparse(node)}"
        for source in compiled_modules
        for node in lazy_expressions(ast.parse((ROOT / source).read_text()))
    ]
    assert lazy == []


def lazy_expressions(module: ast.Module) -> list[ast.GeneratorExp]:
    read_at_once = {
        call.args[0]
        for call in ast.walk(module)
        if isinstance(call, ast.Call) and len(call.args) == 1 and is_eager(call.func)
    }
    found = [node for node in ast.walk(module) if isinstance(node, ast.GeneratorExp)]
    return [node for node in found if node not in read_at_once]


def is_eager(function: ast.expr) -> bool:
    match function:
        case ast.Name(name):
            return name in EAGER
        case ast.Attribute(_, name):
            return name == "join"
        case _:
            return False


def test_checker_detects_a_lazily_consumed_generator_expression() -> None:
    module = ast.parse("""
any(one for one in ones)
sorted((one for one in ones), key=abs)
", ".join(one for one in ones)
zip(ones, (lazy for lazy in ones))
rest = (lazy for lazy in ones)
""")
    assert {node.lineno for node in lazy_expressions(module)} == {5, 6}


def test_compiled_modules_do_not_await_inside_an_except_block(compiled_modules: list[Path]) -> None:
    """A compiled coroutine has no exception state of its own.

    While it waits in an `except` block, all other code on the loop would see its exception.
    """
    found = [
        f"{source}:{line}"
        for source in compiled_modules
        for line in waits_within_handlers(ast.parse((ROOT / source).read_text()))
    ]
    assert found == []


def waits_within_handlers(module: ast.Module) -> list[int]:
    handlers: list[ast.AST] = []
    for node in ast.walk(module):
        if isinstance(node, ast.Try):
            handlers += [*node.handlers, *node.finalbody]
    waits = (ast.Await, ast.Yield, ast.YieldFrom, ast.AsyncFor, ast.AsyncWith)
    return sorted(
        {node.lineno for part in handlers for node in ast.walk(part) if isinstance(node, waits)}
    )


def test_checker_detects_an_await_inside_an_except_block() -> None:
    module = ast.parse("""
async def work():
    try:
        await one
    except ValueError:
        await two
    finally:
        await three
    await four
""")
    assert waits_within_handlers(module) == [6, 8]


def test_compiled_modules_define_no_msgspec_struct(compiled_modules: list[Path]) -> None:
    """A compiled struct would lose its class keywords, such as `array_like`. `layout` is safe."""
    structs = [
        (module.__name__, name)
        for path, module in zip(compiled_modules, map(module_of, compiled_modules), strict=True)
        for name, one in vars(module).items()
        if isinstance(one, type)
        and issubclass(one, msgspec.Struct)
        and one.__module__ == module.__name__
        and f"{name}: Any = layout(" not in (ROOT / path).read_text("utf-8")
    ]
    assert structs == []


def test_executable_modules_are_not_compiled(compiled_modules: list[Path]) -> None:
    """`python -m` cannot run a compiled module."""
    programs = [source for source in compiled_modules if "__main__" in (ROOT / source).read_text()]
    assert programs == []


@pytest.mark.parametrize("list_page", ["list_jobs", "list_executions", "list_dead"])
def test_serving_a_page_creates_no_reference_cycles(log, list_page) -> None:
    """A node rarely collects its oldest generation, so reference cycles would leak."""
    log.create_all(*[NewJob("q", b"")] * 3)
    read = getattr(log.machine, list_page)
    read(limit=2)
    while gc.collect():  # garbage from other tests may take several collections
        pass
    gc.disable()
    try:
        read(limit=2)
        assert gc.collect() == 0
    finally:
        gc.enable()
