"""Finds the tests of a release that use only the public client, from their source.

A test is left out if it uses an internal name of Timeball or a private attribute, or patches
Timeball by a dotted path. The same holds for the fixtures and helpers that it uses.
"""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterator
from pathlib import Path

from compatibility.python_interface import PUBLIC_MODULES

INTEGRATIONS = (
    "agents",
    "agents.langgraph",
    "agents.openai_agents",
    "agents.pydantic_ai",
    "django",
)
"""Modules that the guides teach, beside those whose names are recorded."""
_PUBLIC = {*PUBLIC_MODULES, *(f"timeball.client.{name}" for name in INTEGRATIONS)}
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class Selection:
    """The tests under one directory. `public_names` are the release's names, as `module:name`."""

    def __init__(self, tests: Path, public_names: Collection[str]) -> None:
        self._tests = tests
        self._public_names = {name.replace(":", ".") for name in public_names} | _PUBLIC
        self._modules: dict[Path, dict[str, list[ast.AST | str]]] = {}
        self._internal: dict[Path, set[str]] = {}
        self.internal_imports: set[str] = set()
        """The internal names that the files read so far import, as dotted paths."""

    def tests_in(self, file: Path) -> list[str]:
        """Return the names of a file's test functions that use only the public client."""
        internal = self._internal_names(file)
        return [
            name
            for name in self._modules[file]
            if name.startswith("test_") and name not in internal
        ]

    def _internal_names(self, file: Path) -> set[str]:
        """Return the top-level names of a file that lead to something internal."""
        if file in self._internal:
            return self._internal[file]
        internal = self._internal[file] = set()
        definitions = self._modules[file] = _definitions(ast.parse(file.read_text("utf-8")))
        fixtures = self._internal_fixtures(file) - definitions.keys()
        uses: dict[str, set[str]] = {name: set() for name in definitions}
        for name, sources in definitions.items():
            for part in (part for source in sources for part in _parts(source)):
                if isinstance(part, ast.Name):
                    uses[name].add(part.id)
                elif isinstance(part, ast.arg) and part.arg in fixtures:
                    internal.add(name)
                elif isinstance(part, ast.arg) and _is_fixture(definitions.get(part.arg, ())):
                    uses[name].add(part.arg)
                elif self._is_internal(part):
                    internal.add(name)
        while more := {name for name in uses.keys() - internal if uses[name] & internal}:
            internal |= more
        return internal

    def _internal_fixtures(self, file: Path) -> set[str]:
        if not file.name.startswith("test_"):
            return set()
        directories = (path for path in file.parents if path.is_relative_to(self._tests))
        files = [self._tests / "support/fixtures.py", *(x / "conftest.py" for x in directories)]
        return {
            name
            for path in files
            if path.exists()
            for name in self._internal_names(path)
            if _is_fixture(self._modules[path][name])
        }

    def _is_internal(self, part: ast.AST | str) -> bool:
        match part:
            case str(imported):
                return self._imports_internal(imported)
            case ast.Attribute(ast.Name("self" | "cls")):
                return False
            case ast.Attribute(_, name):
                return name.startswith("_") and not name.endswith("__")
            case ast.Call(
                ast.Attribute(_, "setattr") | ast.Name("patch"), [ast.Constant(str(path)), *_]
            ):
                return path.startswith("timeball.")
        return False

    def _imports_internal(self, path: str) -> bool:
        module, _, name = path.rpartition(".")
        if path.partition(".")[0] == "timeball":
            is_integration = module.removeprefix("timeball.client.") in INTEGRATIONS
            if path in self._public_names or (is_integration and not name.startswith("_")):
                return False
            self.internal_imports.add(path)
            return True
        if (whole := self._tests / f"{path.replace('.', '/')}.py").exists():
            return bool(self._internal_names(whole))
        helper = self._tests / f"{module.replace('.', '/')}.py"
        return helper.exists() and name in self._internal_names(helper)


def _definitions(module: ast.Module) -> dict[str, list[ast.AST | str]]:
    """Map each top-level name to the statements that bind it, or to the path that it imports."""
    found: dict[str, list[ast.AST | str]] = {}
    for node in module.body:
        if isinstance(node, ast.Import | ast.ImportFrom):
            bound = list(_imports(node))
        elif isinstance(node, (*_FUNCTIONS, ast.ClassDef)):
            bound = [(node.name, node)]
        else:
            names = (part for part in ast.walk(node) if isinstance(part, ast.Name))
            bound = [(name.id, node) for name in names if isinstance(name.ctx, ast.Store)]
        for name, source in bound:
            found.setdefault(name, []).append(source)
    return found


def _imports(node: ast.Import | ast.ImportFrom) -> Iterator[tuple[str, str]]:
    for alias in node.names:
        path = f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
        yield alias.asname or alias.name.partition(".")[0], path


def _parts(source: ast.AST | str) -> Iterator[ast.AST | str]:
    """Yield the nodes of a definition, with dotted paths in place of its imports."""
    for node in [source] if isinstance(source, str) else ast.walk(source):
        if isinstance(node, ast.Import | ast.ImportFrom):
            yield from (path for _, path in _imports(node))
        else:
            yield node


def _is_fixture(sources: Collection[ast.AST | str]) -> bool:
    decorators = (each for source in sources for each in getattr(source, "decorator_list", ()))
    return any("fixture" in ast.unparse(decorator) for decorator in decorators)
