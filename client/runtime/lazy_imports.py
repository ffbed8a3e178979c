"""Performs the lazy imports of a program that Timeball depends on, and no others.

Python runs a lazily imported module when its name is first used. Nothing may ever use the name of a
module that defines a task, and a replay needs a stored class before the task names it.

Only the program's own import statements decide what may be loaded; `sys.lazy_modules` lists those
that are pending. Whether one is needed is read from the imports in its source, without running it.
"""

import ast
import functools
import importlib
import importlib.util
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib.machinery import ModuleSpec, SourcelessFileLoader
from pathlib import PurePath
from types import LazyImportType
from typing import Any
lazy import pkgutil
lazy from importlib.metadata import distributions

_TASK_LIBRARIES = {"timeball", "django.tasks", "django_tasks"}
_OWN_LIBRARIES = {"aiohttp", "yarl"}
"""The client imports these lazily. Not every program should pay for reading their metadata."""
_REGISTRATIONS = ("before_enqueue", ".codec(")
_FALSE_AT_IMPORT = ("TYPE_CHECKING", "typing.TYPE_CHECKING", "__name__ == '__main__'")


def pending_definitions() -> Iterator[str]:
    """Yield each pending module that may define a task, a hook, a schedule or a limit.

    Such a module imports Timeball or Django's tasks, itself or through others.
    """
    sources = _Sources()
    for name in _pending():
        if sources.is_of_program(name) and sources.may_reach(name, _TASK_LIBRARIES):
            yield name


def load_registrations() -> None:
    """Import each pending module that may change a job on its way: by a hook or by a codec.

    A program that only enqueues needs these, and none of the tasks that it does not use.
    """
    sources = _Sources()
    for name in _pending():
        if not (sources.is_of_program(name) and sources.may_reach(name, _TASK_LIBRARIES)):
            continue
        reached = sources.reached_from(name)
        # A loaded module has registered what it has, so it is no reason to load its importers.
        new = (x for x in reached if x not in sys.modules and sources.is_of_program(x))
        texts = map(sources.text, new)
        if any(word in text for text in texts for word in _REGISTRATIONS):
            importlib.import_module(name)


def imported_module(name: str) -> Any:
    """Return the module if the program has imported it, eagerly or lazily; else None.

    Stored data names the module. It only selects among the program's own pending imports.
    """
    if name in sys.modules:
        return sys.modules[name]
    sources = _Sources()
    for pending in _pending(first=_top(name)):
        if sources.leads_to(pending, name):
            with suppress(ImportError):  # it may be for another system, and the next may do
                importlib.import_module(pending)
        if name in sys.modules:
            break
    return sys.modules.get(name)


def values_in(variables: Mapping[str, Any]) -> list[Any]:
    """Return the values of a module's variables, except those that only an import could give."""
    values = list(variables.values())  # a copy: other threads may add some
    return [resolved(value) for value in values if not _unloaded_target(value)]


def without_pending(variables: Mapping[str, Any]) -> dict[str, Any]:
    """Return a module's variables without those that are `is_pending`."""
    return {name: value for name, value in list(variables.items()) if not is_pending(value)}


def is_pending(value: object) -> bool:
    """Whether this is a lazy import that would run a module, other than Python's or Timeball's."""
    target = _unloaded_target(value)
    return bool(target) and not _is_bundled(target)


def resolved(value: Any) -> Any:
    """Return what a variable stands for. A lazy import is performed."""
    return value.resolve() if type(value) is LazyImportType else value


def _unloaded_target(value: object) -> str:
    """Return what a lazy import would have to load; "" if nothing, and for any other value."""
    seen = set()
    while type(value) is LazyImportType:
        target = repr(value).split("'")[1]  # no attribute has this name
        if target in sys.modules:
            break
        module, _, name = target.rpartition(".")
        variables = getattr(sys.modules.get(module), "__dict__", {})
        if name not in variables or target in seen:
            return target
        seen.add(target)
        value = variables[name]  # that module may have imported it lazily too
    return ""


def _pending(first: str = "") -> Iterator[str]:
    """Yield each name that is not loaded once, also those that the caller's imports add."""
    seen: set[str] = set()
    while new := sys.lazy_modules.copy() - seen:
        own = {name for name in new if _top(name) == first}
        for name in sorted(own or new):
            seen.add(name)
            if name not in sys.modules:
                yield name


def _top(name: str) -> str:
    return name.partition(".")[0]


def _with_packages(name: str) -> list[str]:
    parts = name.split(".")
    return [".".join(parts[: at + 1]) for at in range(len(parts))]


def _is_bundled(name: str) -> bool:
    return _top(name) in sys.stdlib_module_names or _top(name) == "timeball"


class _Sources:
    """Finds and reads modules for one search, and runs none."""

    def __init__(self) -> None:
        self._spec = functools.cache(self._find_spec)
        self.text = functools.cache(self._read)

    def is_of_program(self, name: str) -> bool:
        """Whether this is a module, and no library's. An installed one must depend on Timeball."""
        top = _top(name)
        if _is_bundled(name) or top in _OWN_LIBRARIES or (spec := self._spec(top)) is None:
            return False
        place = spec.origin or next(iter(spec.submodule_search_locations or ()), "")
        if {"site-packages", "dist-packages"}.intersection(PurePath(place).parts):
            return top in _dependent_packages(tuple(sys.path)) and self._spec(name) is not None
        return self._spec(name) is not None

    def reached_from(self, name: str) -> set[str]:
        """Return the names that importing a module imports. Libraries are not looked into."""
        reached = set(_with_packages(name))
        waiting = list(reached)
        while waiting:
            if self.is_of_program(module := waiting.pop()):
                new = self._imports(module) - reached
                reached |= new
                waiting += new
        return reached

    def may_reach(self, name: str, targets: set[str]) -> bool:
        """Whether a module imports one of these, or has code of the program that cannot be read."""
        reached = self.reached_from(name)
        specs = (self._spec(each) for each in reached if self.is_of_program(each))
        return bool(reached & targets) or any(
            spec and isinstance(spec.loader, SourcelessFileLoader) for spec in specs
        )

    def leads_to(self, name: str, module: str) -> bool:
        """Whether importing `name` may load `module`. Of a library only the package is known."""
        package = _top(module)
        if self.is_of_program(module):
            return self.is_of_program(name) and module in self.reached_from(name)
        if self._spec(name) is None:
            return False
        reached = self.reached_from(name)
        # A library may export another's class, as `pydantic` does with that of `pydantic_core`.
        libraries = [x for x in reached if _top(x) != "timeball" and x not in sys.modules]
        return package in reached or any(
            package in self.text(each) and package in self._imports(each) for each in libraries
        )

    def _imports(self, name: str) -> frozenset[str]:
        spec = self._spec(name)
        return _imports_in(self.text(name), spec.parent or "") if spec else frozenset()

    def _read(self, name: str) -> str:
        spec = self._spec(name)
        loader: Any = spec and spec.loader
        with suppress(AttributeError, ImportError, SyntaxError, UnicodeError):
            return loader.get_source(name) or ""
        return ""

    def _find_spec(self, name: str) -> ModuleSpec | None:
        package = name.rpartition(".")[0]
        if not package or name in sys.modules:
            with suppress(ImportError, ValueError):  # a script has no spec
                return importlib.util.find_spec(name)
            return None
        # `importlib.util.find_spec` would run the package.
        parent = self._spec(package)
        for place in (parent and parent.submodule_search_locations) or ():
            if (finder := pkgutil.get_importer(place)) and (spec := finder.find_spec(name)):
                return spec
        return None


@functools.lru_cache(maxsize=4_096)
def _imports_in(source: str, package: str) -> frozenset[str]:
    """Return the names that a module imports outside of its functions, with their packages."""
    try:
        nodes: list[ast.AST] = [ast.parse(source)]
    except SyntaxError:
        return frozenset(_TASK_LIBRARIES)  # so a worker imports it, and reports the line
    names: list[str] = []
    for node in nodes:  # it grows meanwhile
        if isinstance(node, ast.Import):
            names += (each.name for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            with suppress(ImportError):
                module = importlib.util.resolve_name(
                    "." * node.level + (node.module or ""), package
                )
                names += (f"{module}.{each.name}" for each in node.names)
        elif isinstance(node, ast.If) and ast.unparse(node.test) in _FALSE_AT_IMPORT:
            nodes += node.orelse
        elif not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.expr):
            nodes += ast.iter_child_nodes(node)
    return frozenset(each for name in names for each in _with_packages(name))


@functools.lru_cache(maxsize=1)
def _dependent_packages(path: tuple[str, ...]) -> set[str]:
    """Return the top-level names of the installed distributions that require Timeball."""
    requirement = re.compile(r"^Requires-Dist: *timeball(?![\w.-])", re.IGNORECASE | re.MULTILINE)
    return {
        file.parts[0].removesuffix(".py")
        for each in distributions(path=list(path))
        if requirement.search(each.read_text("METADATA") or "")
        for file in each.files or ()
    }
