"""A digest of the code that a task can reach, which tells a deploy from a change of data.

It covers the top-level statement that defines the task, and those that it names, followed through
the application's modules. A statement belongs to each name that it binds or configures:

    agent = Agent(model, instructions=prompts.SUPPORT)    agent; it leads to prompts.SUPPORT
    @agent.tool
    def refund(order: int): ...                           refund and agent
    builder.add_edge("plan", "buy")                       builder

It leaves out comments, docstrings, layout, libraries, the options of `@task`, and the code of other
tasks that are only enqueued. It is computed from syntax trees, because bytecode differs between
versions of Python, and the value of a variable may differ between processes.

Runs store the digest, so a change of these rules looks like a deploy to every run in flight.
"""

from __future__ import annotations

import ast
import functools
import hashlib
import importlib.util
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import groupby
from types import FunctionType, MethodType

from timeball.client.runtime.loaded_sources import (
    Source,
    Sources,
    installed_packages,
    loaded_sources,
)

Path = tuple[str, ...]
"""A name and its attributes, such as `("prompts", "SUPPORT")`."""

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_DEFINITIONS = (*_FUNCTIONS, ast.ClassDef)
_SCOPES = (*_FUNCTIONS, ast.Lambda, ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_TASK_DECORATORS = ("task", "batch")
_MAX_PATH = 16
"""Ends a cycle of imports that would lengthen a path for ever."""


class LoadedCode:
    """The code of a task or a handler. Create this when it is defined.

    `is_strict` says that a replay of it must not differ, even if the code is the same.
    """

    def __init__(self, function: object, is_strict: bool = False) -> None:
        self.is_strict = is_strict
        self._function = function
        named = function.func if isinstance(function, functools.partial) else function
        self._module = str(getattr(named, "__module__", ""))
        self._sources = loaded_sources(self._module)

    @functools.cached_property
    def digest(self) -> str:
        """The digest; "" for a function without source."""
        return _digest(self._sources, self._module, tuple(_places_of(self._function)))


def _places_of(function: object) -> Iterator[tuple[str, int]]:
    """Yield the module and the line of a function, and of those that it wraps."""
    is_known = type(function) in (FunctionType, MethodType, functools.partial)
    wrapped = getattr(function, "__wrapped__", None)
    found = [function] if is_known else [type(function).__call__, wrapped]
    for each in found:
        inner: list[object] = []
        if type(each) is functools.partial:
            inner += [each.func, *each.args]
        elif type(each) is MethodType:
            inner.append(each.__func__)
        elif type(each) is FunctionType:
            yield str(each.__globals__.get("__name__")), each.__code__.co_firstlineno
            inner.append(vars(each).get("__wrapped__"))
            for cell in each.__closure__ or ():
                with suppress(ValueError):  # the variable has no value yet
                    inner.append(cell.cell_contents)
        found += [x for x in inner if not any(x is other for other in found)]


@functools.lru_cache(1_000)
def _digest(sources: Sources, owner: str, places: tuple[tuple[str, int], ...]) -> str:
    reach = _Reach(sources, installed_packages(owner))
    for module, line in places:
        reach.add_function(module, line)
    return _hash(sorted(reach.finish())) if reach.hashes else ""


class _Reach:
    """Collects the hashes of the statements that some functions can reach."""

    def __init__(self, sources: Sources, packages: frozenset[str]) -> None:
        self.hashes: set[str] = set()
        self._sources, self._packages = sources, packages
        self._modules: dict[str, _Module | None] = {}
        self._pending: list[tuple[str, Path]] = []
        self._added: set[tuple[ast.stmt, ...]] = set()

    def add_function(self, name: str, line: int) -> None:
        """The function's own hash tells apart those that one factory defines."""
        if (module := self._module(name)) is not None:
            for statement, functions in module.functions_at(line):
                self._add(module, (statement,))
                self.hashes.add(_hash(map(_dump, functions)))

    def finish(self) -> set[str]:
        """Follow all names, and return the hashes."""
        seen: set[tuple[str, Path]] = set()
        while self._pending:
            if (each := self._pending.pop()) not in seen:
                seen.add(each)
                self._follow(*each)
        return self.hashes

    def _module(self, name: str) -> _Module | None:
        if name not in self._modules:
            source = self._sources.get(name, self._packages)
            self._modules[name] = source and _Module(name, source)
        return self._modules[name]

    def _follow(self, name: str, path: Path) -> None:
        """Add what a path means in a module. An empty one stands for the whole module."""
        if (module := self._module(name)) is None:
            return
        if not path:
            self._pending += [(name, (each,)) for each in (*module.statements, *module.imports)]
            return
        first, rest = path[0], path[1:]
        if statements := module.statements.get(first):
            if not (rest and first in module.tasks):
                self._add(module, tuple(statements))
        elif first not in module.imports:
            self._pending += [(other, path) for other, _ in module.imports.get("*", ())]
        if module.is_package and first not in module.imports:
            self._pending.append((f"{name}.{first}", rest))
        for other, head in module.imports.get(first, ()) if first != "*" else ():
            if (other, head) == (name, (first,)):  # a package imports its own module
                self._pending.append((f"{name}.{first}", rest))
            else:
                self._pending.append((other, (*head, *rest)[:_MAX_PATH]))

    def _add(self, module: _Module, statements: tuple[ast.stmt, ...]) -> None:
        if statements in self._added:
            return
        self._added.add(statements)
        self.hashes.add(_hash(map(_dump, statements)))
        for statement in statements:
            own = module.imports_in(ast.walk(statement))
            for path in _global_paths(statement):
                self._pending.append((module.name, path))
                self._pending += [(x, (*head, *path[1:])) for x, head in own.get(path[0], ())]


class _Module:
    """The top-level statements of a module, by the names that they bind or configure."""

    def __init__(self, name: str, source: Source) -> None:
        self.name, self._package, self.is_package = name, source.package, source.package == name
        self._body: list[ast.stmt] = []
        with suppress(SyntaxError, ValueError, RecursionError):
            self._body = ast.parse(source.text, source.file).body
        self._first_lines = {x: _first_line(x) for x in self._body}
        self.tasks: set[str] = set()
        self.statements: defaultdict[str, list[ast.stmt]] = defaultdict(list)
        self.imports = self.imports_in(x for each in self._body for x in _at_top_level(each))
        for statement in self._body:
            if isinstance(statement, _FUNCTIONS):
                decorators = statement.decorator_list
                statement.decorator_list = [x for x in decorators if not _makes_task(x)]
                if statement.decorator_list != decorators:
                    self.tasks.add(statement.name)
            for each in {name for x in _at_top_level(statement) for name in _configured_by(x)}:
                self.statements[each].append(statement)

    def functions_at(self, line: int) -> Iterator[tuple[ast.stmt, list[ast.AST]]]:
        """Yield the statement that has a line, and the inner functions that begin there."""
        for statement, first_line in self._first_lines.items():
            if first_line <= line <= (statement.end_lineno or 0):
                inner = (x for x in ast.walk(statement) if isinstance(x, (*_FUNCTIONS, ast.Lambda)))
                yield statement, [x for x in inner if x is not statement and _first_line(x) == line]

    def imports_in(self, nodes: Iterable[ast.AST]) -> dict[str, list[tuple[str, Path]]]:
        """Return the module and the path in it for each name that these nodes import."""
        found: defaultdict[str, list[tuple[str, Path]]] = defaultdict(list)
        for node in nodes:
            if isinstance(node, ast.Import):
                for each in node.names:
                    module = each.name if each.asname else each.name.partition(".")[0]
                    found[each.asname or module].append((module, ()))
            elif isinstance(node, ast.ImportFrom):
                with suppress(ImportError):  # a script has no package
                    relative = "." * node.level + (node.module or "")
                    module = importlib.util.resolve_name(relative, self._package)
                    for each in node.names:
                        found[each.asname or each.name].append((module, (each.name,)))
        return dict(found)


def _first_line(node: ast.stmt | ast.expr) -> int:
    return min(each.lineno for each in (node, *getattr(node, "decorator_list", ())))


def _makes_task(decorator: ast.expr) -> bool:
    """Its options are no part of the code, and its app would lead to every other task."""
    called = decorator.func if isinstance(decorator, ast.Call) else decorator
    return getattr(called, "attr", getattr(called, "id", "")) in _TASK_DECORATORS


def _at_top_level(statement: ast.stmt) -> Iterator[ast.AST]:
    """Yield the parts of a statement that run in the module's own scope when it is imported."""
    is_script = isinstance(statement, ast.If) and "'__main__'" in _dump(statement.test)
    found: list[ast.AST] = [] if is_script else [statement]
    for node in found:
        yield node
        if not isinstance(node, (*_SCOPES, ast.ClassDef)):
            found += ast.iter_child_nodes(node)


def _configured_by(node: ast.AST) -> Iterator[str]:
    targets: list[ast.expr] = []
    if isinstance(node, _DEFINITIONS):
        yield node.name
        called = (x.func if isinstance(x, ast.Call) else x for x in node.decorator_list)
        targets += (x for x in called if isinstance(x, ast.Attribute))
    elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        targets += [node.value.func] if isinstance(node.value.func, ast.Attribute) else []
    elif isinstance(node, ast.expr) and isinstance(getattr(node, "ctx", None), ast.Store):
        targets.append(node)
    for target in targets:
        while isinstance(target, ast.Attribute | ast.Subscript | ast.Call):
            target = target.func if isinstance(target, ast.Call) else target.value
        if isinstance(target, ast.Name):
            yield target.id


def _global_paths(statement: ast.stmt) -> Iterator[Path]:
    """Yield the names that a statement reads, apart from the variables of its functions."""
    pending: list[tuple[ast.AST, frozenset[str]]] = [(statement, frozenset())]
    while pending:
        node, local = pending.pop()
        attributes: list[str] = []
        while isinstance(node, ast.Attribute):
            attributes.insert(0, node.attr)
            node = node.value
        if isinstance(node, ast.Name) and node.id not in local:
            yield node.id, *attributes
        inner = local | _variables_of(node) if isinstance(node, _SCOPES) else local
        children = ast.iter_child_nodes(node)  # a default is evaluated outside its function
        pending += [(x, local if isinstance(x, ast.arguments) else inner) for x in children]


def _variables_of(scope: ast.AST) -> set[str]:
    names: set[str] = set()
    declared: set[str] = set()
    found = list(ast.iter_child_nodes(scope))
    for node in found:
        match node:
            case ast.arg(name) | ast.Name(name, ast.Store()):
                names.add(name)
            case ast.Global(others):
                declared.update(others)
        if not isinstance(node, (*_SCOPES, ast.ClassDef)):
            found += ast.iter_child_nodes(node)
    return names - declared


def _dump(root: ast.AST) -> str:
    """Unlike `ast.dump`, leave out empty fields, which newer versions of Python add."""
    words: list[str] = []
    pending: list[object] = [root]
    while pending:
        match node := pending.pop():
            case ast.Expr(ast.Constant(str())):  # a docstring
                pass
            case ast.Constant(value):
                words.append(ascii(value))
            case ast.JoinedStr(parts):  # some versions split its texts, or add empty ones
                pending += [")", *reversed([*_joined(parts)]), "f("]
            case ast.AST():
                words.append(f"{type(node).__name__}(")
                pending.append(")")
                for name, value in sorted(ast.iter_fields(node), reverse=True):
                    pending += [value, f"{name}="] if value else []
            case list():
                pending += ["]", *reversed(node)]
            case _:
                words.append(str(node))
    return " ".join(words)


def _joined(parts: list[ast.expr]) -> Iterator[object]:
    for is_text, group in groupby(parts, lambda part: isinstance(part, ast.Constant)):
        if not is_text:
            yield from group
        elif text := "".join(getattr(each, "value", "") for each in group):
            yield ascii(text)


def _hash(texts: Iterable[str]) -> str:
    return hashlib.sha256(ascii([*texts]).encode()).hexdigest()[:16]
