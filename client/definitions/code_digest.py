"""A digest of the code that a task can reach, which tells a deploy from a change of data.

It covers the top-level statement that defines the task, and those that it names, followed through
the application's modules. A statement belongs to each name that it binds or configures:

    agent = Agent(model, instructions=prompts.SUPPORT)    agent; it leads to prompts.SUPPORT
    @agent.tool
    def refund(order: int): ...                           refund and agent
    builder.add_edge("plan", "buy")                       builder
    add_tools(agent)                                      agent
    def start(): global agent; agent = ...                start and agent

It leaves out comments, docstrings, layout, libraries, the options of `@task`, and the code of other
tasks that are only enqueued. It is computed from syntax trees, because bytecode differs between
versions of Python, and the value of a variable may differ between processes.

Runs store the digest, so a change of these rules looks like a deploy to every run in flight. Do not
refine them: a task for which they are wrong states a `revision`, which replaces the digest.

The application is every module outside the standard library and `site-packages`, and the
distribution that contains the task. A function whose source cannot be read counts as unchanged.
"""

from __future__ import annotations

import ast
import asyncio
import functools
import hashlib
import importlib.util
import inspect
import os
from collections import defaultdict
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from itertools import groupby
from types import FunctionType, MethodType
from typing import Any, NamedTuple

from timeball.client.runtime.lasting_pool import LastingPool
from timeball.client.runtime.loaded_sources import (
    Source,
    Sources,
    installed_packages,
    loaded_sources,
)

Path = tuple[str, ...]
"""A name and its attributes, such as `("prompts", "SUPPORT")`."""

REVISION = "revision-"
"""Begins the digest of a task that states its revision."""

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_DEFINITIONS = (*_FUNCTIONS, ast.ClassDef)
_CALLABLES = (*_FUNCTIONS, ast.Lambda)
_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_SCOPES = frozenset({*_CALLABLES, *_COMPREHENSIONS, ast.ClassDef})
_TASK_DECORATORS = ("task", "batch")
_MAX_PATH = 16
"""Ends a cycle of imports that would lengthen a path for ever."""


class LoadedCode:
    """The code of a task or a handler. Create this when it is defined.

    `is_strict` says that a replay of it must not differ, even if the code is the same.
    """

    def __init__(
        self, function: object, is_strict: bool = False, revision: int | str | None = None
    ) -> None:
        self.is_strict = is_strict
        self._digest = None if revision is None else REVISION + _hash([str(revision)])
        self._function = function
        named = function.func if isinstance(function, functools.partial) else function
        self._module = str(getattr(named, "__module__", ""))
        # The sources are taken now, because a deploy may replace the files before
        # the digest is needed.
        self._sources = loaded_sources(self._module)

    @property
    def digest(self) -> str:
        """The digest; "" for a function without source."""
        if self._digest is None:
            self._digest = _digest(self._sources, self._module, tuple(_places_of(self._function)))
        return self._digest

    async def compute_in_thread(self) -> None:
        """Make `digest` quick to read. Parsing a large application takes seconds."""
        if self._digest is None:
            # In the caller's context, the thread would count as a branch of its task.
            # The pool is per process id, because a forked child does not inherit its thread.
            computed = Context().run(_thread(os.getpid()).submit, lambda: self.digest)
            await asyncio.wrap_future(computed)


@functools.cache
def _thread(_pid: int) -> ThreadPoolExecutor:
    return LastingPool(1, "timeball-digest")


def _places_of(function: object) -> Iterator[tuple[str, int]]:
    """Yield the module and the line of a function, and of those that it wraps."""
    is_known = type(function) in (FunctionType, MethodType, functools.partial)
    # A callable object has its code in its class's `__call__`.
    found = [function if is_known else type(function).__call__]
    with suppress(ValueError):  # it wraps itself
        found.append(inspect.unwrap(function))  # type: ignore[arg-type]
    for each in found:
        inner: list[object] = []
        if type(each) is functools.partial:
            inner += [each.func, *each.args]
        elif type(each) is MethodType:
            inner.append(each.__func__)
        elif type(each) is FunctionType:
            yield str(each.__globals__.get("__name__")), each.__code__.co_firstlineno
            inner.append(vars(each).get("__wrapped__"))
            # A decorator without `functools.wraps` keeps the user's function only in its closure.
            for cell in each.__closure__ or ():
                with suppress(ValueError):  # the variable has no value yet
                    inner.append(cell.cell_contents)
        # Identity is compared, because a closure may hold objects with any `__eq__`, or no hash.
        found += [x for x in inner if not any(x is other for other in found)]


@functools.lru_cache(1_000)
def _digest(sources: Sources, owner: str, places: tuple[tuple[str, int], ...]) -> str:
    reach = _Reach(sources, installed_packages(owner))
    for module, line in places:
        reach.add_function(module, line)
    # The hashes are sorted, because the order of a set differs between processes.
    return _hash(sorted(reach.finish())) if reach.hashes else ""


class _Reach:
    """Collects the hashes of the statements that some functions can reach."""

    def __init__(self, sources: Sources, packages: frozenset[str]) -> None:
        self.hashes: set[str] = set()
        self._sources = sources
        self._packages = packages
        self._modules: dict[str, _Module | None] = {}
        self._pending: list[tuple[str, Path]] = []
        self._added: set[tuple[str, str]] = set()

    def add_function(self, name: str, line: int) -> None:
        """The function's position in its statement tells apart those that one factory defines."""
        if (module := self._module(name)) is not None:
            for lines, statement in module.body:
                if line in lines:
                    self._add(module, [statement])
                    position = sum(each < line for each in statement.function_lines)
                    self.hashes.add(_hash([statement.hash, str(position)]))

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
            self._modules[name] = source and _parsed(name, source)
        return self._modules[name]

    def _follow(self, name: str, path: Path) -> None:
        """Add what a path means in a module. An empty one stands for the whole module."""
        if (module := self._module(name)) is None:
            return
        if not path:
            self._pending += [(name, (each,)) for each in (*module.statements, *module.imports)]
            return
        first = path[0]
        rest = path[1:]
        # A task's attribute, as in `other.enqueue`, does not run that task's code here.
        if first in module.statements and not (rest and first in module.tasks):
            self._add(module, module.statements[first])
        if first == "*" or first not in module.imports:
            wanted = () if first == "*" else path
            self._pending += [(other, wanted) for other, _ in module.imports.get("*", ())]
        if module.is_package and first not in module.imports:
            self._pending.append((f"{name}.{first}", rest))
        for other, head in module.imports.get(first, ()) if first != "*" else ():
            if (other, head) == (name, (first,)):  # a package imports its own module
                self._pending.append((f"{name}.{first}", rest))
            else:
                self._pending.append((other, (*head, *rest)[:_MAX_PATH]))

    def _add(self, module: _Module, statements: list[_Statement]) -> None:
        # They are hashed together, because the order of the statements that
        # configure a name matters.
        self.hashes.add(together := _hash(each.hash for each in statements))
        if (module.name, together) not in self._added:
            self._added.add((module.name, together))
            self._pending += [link for each in statements for link in each.links]


class _Statement(NamedTuple):
    """What a digest needs of a top-level statement. Its syntax tree would take far more memory."""

    hash: str
    links: tuple[tuple[str, Path], ...]
    """The module and the path of each name that it reads."""
    function_lines: tuple[int, ...]


class _Module:
    """The top-level statements of a module, by the names that they bind or configure."""

    def __init__(self, name: str, source: Source) -> None:
        self.name = name
        self._package = source.package
        self.is_package = source.package == name
        nodes: list[ast.stmt] = []
        with suppress(SyntaxError, ValueError, RecursionError):
            nodes = ast.parse(source.text, source.file).body
        self.body: list[tuple[range, _Statement]] = []
        self.tasks: set[str] = set()
        self.statements: defaultdict[str, list[_Statement]] = defaultdict(list)
        parts = {node: [*_at_top_level(node)] for node in nodes}
        self.imports = self.imports_in(x for each in parts.values() for x in each)
        for node in nodes:
            lines = range(_first_line(node), (node.end_lineno or 0) + 1)
            is_task = isinstance(node, _FUNCTIONS) and self._strip_task_options(node)
            walk = _Walk(node)
            self.body.append((lines, statement := self._summary(walk)))
            names = {name for each in parts[node] for name in _configured_by(each)}
            if isinstance(node, _DEFINITIONS) and not is_task:  # such as a start-up hook
                names |= walk.assigned - self.imports.keys()
            for each in names:
                self.statements[each].append(statement)

    def _strip_task_options(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> bool:
        """Return whether the function is a task."""
        decorators = node.decorator_list
        node.decorator_list = [x for x in decorators if not _makes_task(x)]
        if is_task := node.decorator_list != decorators:
            self.tasks.add(node.name)
        return is_task

    def _summary(self, walk: _Walk) -> _Statement:
        own = self.imports_in(walk.imports)
        links = [(self.name, path) for path in walk.paths]
        links += [
            (x, (*head, *path[1:])) for path in walk.paths for x, head in own.get(path[0], ())
        ]
        return _Statement(_hash([" ".join(walk.words)]), tuple(links), tuple(walk.function_lines))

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


_parsed = functools.lru_cache(10_000)(_Module)


def _first_line(node: ast.stmt | ast.expr) -> int:
    return min(each.lineno for each in (node, *getattr(node, "decorator_list", ())))


def _makes_task(decorator: ast.expr) -> bool:
    """Its options are no part of the code, and its app would lead to every other task."""
    called = decorator.func if isinstance(decorator, ast.Call) else decorator
    return getattr(called, "attr", getattr(called, "id", "")) in _TASK_DECORATORS


def _at_top_level(statement: ast.stmt) -> Iterator[ast.AST]:
    """Yield the parts of a statement that run in the module's own scope when it is imported."""
    # The block under `if __name__ == "__main__"` does not run when a worker imports the module.
    is_script = isinstance(statement, ast.If) and "'__main__'" in _Walk(statement.test).words
    found: list[ast.AST] = [] if is_script else [statement]
    for node in found:
        yield node
        if type(node) not in _SCOPES:
            found += ast.iter_child_nodes(node)


def _configured_by(node: ast.AST) -> Iterator[str]:
    targets: list[ast.expr] = []
    if isinstance(node, _DEFINITIONS):
        yield node.name
        called = (x.func if isinstance(x, ast.Call) else x for x in node.decorator_list)
        targets += (x for x in called if isinstance(x, ast.Attribute))
    elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        is_method = isinstance(node.value.func, ast.Attribute)
        given = [*node.value.args, *(each.value for each in node.value.keywords)]
        targets += [node.value.func] if is_method else [x for x in given if isinstance(x, ast.Name)]
    elif isinstance(node, ast.expr) and isinstance(getattr(node, "ctx", None), ast.Store):
        targets.append(node)
    for target in targets:
        yield from _root_of(target)


def _root_of(target: ast.expr) -> list[str]:
    """Return the name at which an expression such as `a.b().c[0]` begins, if any."""
    while isinstance(target, ast.Attribute | ast.Subscript | ast.Call):
        target = target.func if isinstance(target, ast.Call) else target.value
    return [target.id] if isinstance(target, ast.Name) else []


class _Walk:
    """Reads a syntax tree in one pass, because a job may be waiting for it."""

    def __init__(self, root: ast.AST) -> None:
        self.words: list[str] = []
        """Unlike `ast.dump`, they leave out empty fields, which newer versions of Python add."""
        self.paths: set[Path] = set()
        """The names that it reads, apart from the variables of its functions."""
        self.assigned: set[str] = set()
        """The global names that its functions assign, or whose items or attributes they do."""
        self.imports: list[ast.AST] = []
        self.function_lines: list[int] = []
        self._scopes: list[tuple[Any, set[str]]] = [(None, set())]
        # `_read` appends the inner scopes that it finds, so deep nesting needs no recursion.
        for scope, outer in self._scopes:
            self._read(scope, [root] if scope is None else self._parts_of(scope), outer)

    def _parts_of(self, scope: Any) -> list[Any]:
        if isinstance(scope, _COMPREHENSIONS):
            return [*ast.iter_child_nodes(scope)]
        body = [scope.body] if isinstance(scope, ast.Lambda) else _without_texts(scope.body)
        self.words.append(f"scope {len(body)}")
        return body

    def _read(self, scope: Any, nodes: list[Any], outer: set[str]) -> None:
        """Read the nodes of one scope, breadth first. `outer` has the variables around it."""
        words = self.words
        local = set(outer)
        paths: set[Path] = set()
        stored: set[str] = set()
        changed: set[str] = set()
        declared: set[str] = set()
        for node in nodes:
            path: Path = ()
            if type(node) in (ast.Attribute, ast.Subscript) and type(node.ctx) is ast.Store:
                changed.update(_root_of(node))
            while type(node) is ast.Attribute:
                words.append(f".{node.attr}")
                path = (node.attr, *path)
                node = node.value
            if (kind := type(node)) is ast.Name:
                words.append(f"${node.id}")
                paths.add((node.id, *path))
                if type(node.ctx) is ast.Store:
                    stored.add(node.id)
            elif kind is ast.Constant or not hasattr(kind, "_fields"):
                # Unlike `repr`, `ascii` does not depend on the Unicode version of this Python.
                words.append(ascii(getattr(node, "value", node)))
            else:
                self._describe(node, nodes)
                if kind in _SCOPES:
                    self._scopes.append((node, local))
                if kind in _CALLABLES:
                    self.function_lines.append(_first_line(node))
                elif kind is ast.Import or kind is ast.ImportFrom:
                    self.imports.append(node)
                elif kind is ast.Global:
                    declared.update(node.names)
        # A class's variables are not visible in its methods, so they hide no global name there.
        if scope is not None and not isinstance(scope, ast.ClassDef):
            local |= stored | _parameters_of(scope)
            local -= declared
            self.assigned |= (stored | changed) - local
        self.paths.update(path for path in paths if path[0] not in local)

    def _describe(self, node: Any, nodes: list[Any]) -> None:
        """Add the words of a node, and append those of its parts that are in the same scope."""
        words = self.words
        kind = type(node)
        words.append(kind.__name__)
        for name in _own_fields(kind):  # type: ignore[arg-type]
            value: Any = getattr(node, name, None)
            if kind is ast.JoinedStr:  # some versions split its texts, or add empty ones
                value = [*_joined(value)]
            elif name == "body" and type(value) is list:
                value = _without_texts(value)
            if not value:
                continue
            if type(value) is list:
                words.append(f"{name} {len(value)}")
                nodes += value
            else:
                words.append(name)
                nodes.append(value)


@functools.cache
def _own_fields(kind: type[ast.AST]) -> list[str]:
    """A default or a decorator is evaluated outside its function."""
    if kind in _COMPREHENSIONS:
        return []
    return sorted(set(kind._fields) - {"ctx", "body" if kind in _SCOPES else ""})


def _parameters_of(scope: ast.AST) -> set[str]:
    if not isinstance(scope, _CALLABLES):
        return set()
    args = scope.args
    every = (*args.posonlyargs, *args.args, args.vararg, *args.kwonlyargs, args.kwarg)
    return {each.arg for each in every if each}


def _without_texts(body: list[ast.stmt]) -> list[ast.stmt]:
    """Leave out docstrings."""
    return [
        x
        for x in body
        if not (
            type(x) is ast.Expr and type(x.value) is ast.Constant and type(x.value.value) is str
        )
    ]


def _joined(parts: list[ast.expr]) -> Iterator[object]:
    for is_text, group in groupby(parts, lambda part: isinstance(part, ast.Constant)):
        if not is_text:
            yield from group
        elif text := "".join(getattr(each, "value", "") for each in group):
            yield text


def _hash(texts: Iterable[str]) -> str:
    return hashlib.sha256(ascii([*texts]).encode()).hexdigest()[:16]
