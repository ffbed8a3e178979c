"""Defines `Mutant`: a safety rule, and the patch that removes it from the source."""

import ast
import re
from collections.abc import Sequence
from functools import cache, lru_cache
from pathlib import Path
from typing import NamedTuple


class Mutant(NamedTuple):
    """One safety rule, the patch that removes it, and the tests that must notice."""

    name: str
    rule: str
    """What must hold, in one sentence."""
    place: str
    """File and function, `cluster/raft/core/engine.py::Engine.append`."""
    old: str
    """The text to replace. It must occur exactly once in that function."""
    new: str
    tests: Sequence[str] = ()
    """Names of test functions. Each must fail without the rule."""
    hangs: bool = False
    """Whether a timeout counts as a failure of the tests."""

    @property
    def file(self) -> str:
        return self.place.partition("::")[0]

    def applied_to(self, source: str) -> str:
        """Return the source without the rule. Raises ValueError if the patch does not apply."""
        function = self.place.partition("::")[2]
        first, last = _lines_of(source, function)
        lines = source.splitlines(keepends=True)
        body = "".join(lines[first:last])
        found = body.count(self.old)
        if found != 1:
            raise ValueError(f"{self.name}: its text occurs {found} times in {self.place}")
        mutated = "".join([*lines[:first], body.replace(self.old, self.new), *lines[last:]])
        if _normalized(body.replace(self.old, self.new)) == _normalized(body):
            raise ValueError(f"{self.name}: it changes nothing")
        return mutated

    def node_ids(self, root: Path) -> list[str]:
        """Return the tests' pytest node ids. Raises ValueError for a missing or ambiguous name."""
        places = _tests_of(root)
        for test in self.tests:
            if len(places.get(test, ())) != 1:
                raise ValueError(f"{self.name}: {test} names {len(places.get(test, ()))} tests")
        return [f"{places[test][0]}::{test}" for test in self.tests]


def _lines_of(source: str, function: str) -> tuple[int, int]:
    """Return a function's range of lines, as slice bounds."""
    node = function_in(_parsed(source), function)
    assert node.end_lineno is not None
    return node.lineno - 1, node.end_lineno


def function_in(module: ast.Module, function: str) -> ast.FunctionDef | ast.AsyncFunctionDef:
    """Return the function with a dotted name such as `Engine.append`."""
    node: ast.AST = module
    for name in function.split("."):
        node = _child(node, name)
    assert isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef), function
    return node


def _normalized(function: str) -> str:
    indented = function[0].isspace()
    return ast.dump(ast.parse(f"if 1:\n{function}" if indented else function))


@lru_cache(maxsize=16)
def _parsed(source: str) -> ast.Module:
    return ast.parse(source)


def _child(node: ast.AST, name: str) -> ast.AST:
    for child in ast.iter_child_nodes(node):
        decorators = map(ast.unparse, getattr(child, "decorator_list", ()))
        if getattr(child, "name", None) == name and "overload" not in decorators:
            return child
    raise ValueError(f"there is no {name}")


@cache
def _tests_of(root: Path) -> dict[str, list[str]]:
    """Map each test name to the files that define it."""
    places: dict[str, list[str]] = {}
    for path in sorted((root / "tests").rglob("test_*.py")):
        for name in re.findall(r"^(?:async )?def (test_\w+)\(", path.read_text("utf-8"), re.M):
            places.setdefault(name, []).append(str(path.relative_to(root)))
    return places
