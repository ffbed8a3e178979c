"""House rules that no linter knows."""

import ast
import re
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
LAYERS = ("client", "wheel", "cluster", "bench")
SOURCES = sorted(path for layer in LAYERS for path in (ROOT / layer).rglob("*.py"))
TESTS = sorted((ROOT / "tests").rglob("*.py"))


def tracked() -> list[Path]:
    listing = subprocess.run(
        ["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    if listing.returncode != 0:
        pytest.skip("not a git checkout: nothing is tracked")
    return [ROOT / line for line in listing.stdout.splitlines() if (ROOT / line).is_file()]


def test_house_rule_checks_find_source_and_test_files() -> None:
    assert len(SOURCES) > 30
    assert len(TESTS) > 10


def test_deterministic_modules_do_not_use_the_system_clock_or_global_randomness() -> None:
    """No module below the node calls a clock or a random source of the process itself."""
    below = ("wheel", "cluster/state", "cluster/raft", "cluster/dispatch", "cluster/schedule")
    paths = [path for path in SOURCES if str(path.relative_to(ROOT)).startswith(below)]
    banned = {"time.time", "time.time_ns", "time.monotonic", "time.monotonic_ns", "time.sleep"}
    banned |= {"random.random", "random.randrange", "random.randint", "random.uniform"}
    banned |= {"random.choice", "datetime.now", "datetime.utcnow", "uuid.uuid4"}
    assert len(paths) > 100
    assert [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in paths
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and isinstance(node.func.value, ast.Name)
        and f"{node.func.value.id}.{node.func.attr}" in banned
    ] == []


def is_parallel_assignment(node: ast.AST) -> bool:
    """Find `a, b = x, y`, but no exchange such as `a, b = b, a` or `old, items = items, []`."""
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            return set(map(ast.unparse, targets)).isdisjoint(map(ast.unparse, values))
    return False


def test_source_makes_one_assignment_on_a_line_except_to_exchange_values() -> None:
    assert [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in SOURCES
        for node in ast.walk(ast.parse(path.read_text()))
        if is_parallel_assignment(node)
    ] == []


def test_private_pysyncobj_names_are_used_in_only_one_module() -> None:
    touching = {str(p.relative_to(ROOT)) for p in SOURCES if "_SyncObj__" in p.read_text()}
    assert touching == {"cluster/raft/core/pysyncobj_adapter.py"}


def test_test_files_have_unique_names() -> None:
    """Two test modules of one name would shadow each other in reports."""
    names = [path.name for path in TESTS if path.name.startswith("test_")]
    assert sorted(names) == sorted(set(names))


def test_no_test_is_disabled_and_no_exception_is_silently_swallowed() -> None:
    quiet = re.compile(r"pytest\.mark\.(skip|xfail)\b|except( Exception| BaseException)?:\s*pass\b")
    here = Path(__file__).resolve()
    guilty = [p for p in (*SOURCES, *TESTS) if p != here and quiet.search(p.read_text())]
    assert not guilty


def test_repository_contains_no_large_or_binary_file() -> None:
    files = {path: path.read_bytes() for path in tracked()}
    assert [path for path, data in files.items() if len(data) >= 512 * 1024] == []
    assert {path for path, data in files.items() if b"\0" in data} <= {
        ROOT / "docs/images/overview.png"
    }


def test_child_interpreters_do_not_import_from_the_working_directory() -> None:
    unsafe = re.compile(r'sys\.executable,\s*"-[mc]"')
    assert [path for path in SOURCES if unsafe.search(path.read_text())] == []


def test_real_nodes_are_secured_unless_a_test_says_otherwise() -> None:
    """`RealCluster` is secured by default. The product's `LocalCluster` and benchmarks are not."""
    unstated = re.compile(r"(LocalCluster\.in_directory|runner\.cluster)\((?!.*secure=)")
    paths = [path for path in TESTS if {"integration", "support"} & set(path.parts)]
    assert [x for x in paths if x.parent.name != "bench" and unstated.search(x.read_text())] == []
