"""Keeps the source of the application's modules as it was when they were loaded.

A deploy may replace the files under a running worker, as `git pull` does. So the text is read when
a task or a worker is defined, just after its imports. Nothing is parsed until `code_digest` asks.

The *application* is every module outside the standard library and site-packages. An application
that is installed also has the packages of its own distribution.
"""

from __future__ import annotations

import functools
import importlib.util
import re
import sys
from contextlib import suppress
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple
from zipimport import zipimporter

_NEVER = sys.stdlib_module_names | {"timeball"}
_INSTALLED = re.compile(r"(?P<directory>.*[/\\](site|dist)-packages)[/\\](?P<path>.+)")


class Source(NamedTuple):
    """A module of Python code. A namespace package has no file and no text."""

    file: str
    package: str
    """The base of its relative imports."""
    text: bytes


class Sources:
    """The modules of this process, until one of them is loaded a second time."""

    def __init__(self) -> None:
        self._specs: dict[str, object] = {}
        """For each module that was seen, what identifies that import of it."""
        self._sources: dict[str, Source | None] = {}
        self._installed: set[str] = set()
        """The installed packages that belong to the application of any task."""

    def get(self, name: str, packages: frozenset[str]) -> Source | None:
        """Return a module of the application that has these `installed_packages`, or None."""
        if name not in self._sources:  # a function imports it when it runs
            self._sources[name] = _read(name, packages)
        source = self._sources[name]
        return source if source and _belongs(name, source.file, packages) else None

    def updated(self, module: str) -> Sources:
        """Read the new modules. Return a copy if one has replaced a module that was read."""
        loaded = sys.modules.copy()
        packages = installed_packages(module)
        is_new_application = not packages <= self._installed
        self._installed |= packages
        specs = {name: _variables(each).get("__spec__") for name, each in loaded.items()}
        # A reload keeps the module but replaces its spec.
        # The default is not None, because that is the spec of a script.
        new = [name for name, spec in specs.items() if self._specs.get(name, self) is not spec]
        result = self
        if any(self._sources.get(name) for name in new):
            # Tasks that are already defined keep this object, because they still run the old code.
            result = Sources()
            result._specs = dict(self._specs)
            result._installed = set(self._installed)
            result._sources = {x: each for x, each in self._sources.copy().items() if x in loaded}
        for name in new:
            result._specs[name] = specs[name]
            result._sources.pop(name, None)
        # Modules that were skipped as libraries may belong to the new application.
        for name in loaded if is_new_application else new:
            if not result._sources.get(name) and (source := _read(name, self._installed)):
                result._sources[name] = source
        return result


_latest = Sources()
_last_seen = ("", 0, 0)


def record_new_modules(module: str = "") -> None:
    """Read the modules that are new since the last call. `module` defines a task or a handler."""
    global _latest, _last_seen
    # Each task's decorator calls this, so the scan of all modules is skipped if none is new.
    seen = module, id(_variables(sys.modules.get(module)).get("__spec__")), len(sys.modules)
    if seen != _last_seen:
        _latest = _latest.updated(module)
        _last_seen = seen


def loaded_sources(module: str) -> Sources:
    """Return the sources for a task or a handler that `module` is defining now."""
    record_new_modules(module)
    return _latest


def installed_packages(module: str) -> frozenset[str]:
    """Return the top-level packages that were installed with a module; none if it is not."""
    file = _variables(sys.modules.get(module)).get("__file__")
    package = module.partition(".")[0]
    if package in _NEVER or not (found := _INSTALLED.fullmatch(str(file))):
        return frozenset()
    return _distribution(found["directory"], package) | {package}


@functools.cache
def _distribution(directory: str, package: str) -> frozenset[str]:
    from importlib.metadata import distributions  # slow to import

    packages: set[str] = set()
    for each in distributions(path=[directory]):
        names = set(re.findall(r"^(\w+)(?:/|\.py,)", each.read_text("RECORD") or "", re.MULTILINE))
        packages |= names if package in names else set()
    return frozenset(packages)


def _belongs(name: str, file: str, packages: frozenset[str] | set[str]) -> bool:
    return name.partition(".")[0] in packages or not _INSTALLED.fullmatch(file)


def _variables(module: object) -> dict[str, Any]:
    """Any attribute of a lazy module would load it."""
    is_module = issubclass(type(module), ModuleType)
    return object.__getattribute__(module, "__dict__") if is_module else {}


def _read(name: str, packages: frozenset[str] | set[str]) -> Source | None:
    if name.partition(".")[0] in _NEVER:
        return None
    # The source serves only a digest, so an unreadable module must not fail a task's definition.
    with suppress(ImportError, OSError, ValueError):
        if variables := _variables(sys.modules.get(name)):
            file = variables.get("__file__")
            loader = variables.get("__loader__")
            package = getattr(variables.get("__spec__"), "parent", "")
            is_package = "__path__" in variables
        elif (spec := _find(name)) is not None:
            file = spec.origin
            loader = spec.loader
            package = spec.parent
            is_package = spec.submodule_search_locations is not None
        else:
            return None
        if not isinstance(file, str):
            return Source("", name, b"") if is_package else None
        if _belongs(name, file, packages) and Path(file).suffix in (".py", ""):
            if isinstance(loader, zipimporter):
                return Source(file, package, loader.get_data(file))
            return Source(file, package, Path(file).read_bytes())
    return None


def _find(name: str) -> ModuleSpec | None:
    """Find a module without importing its packages."""
    import pkgutil  # rarely needed

    if not (parent := name.rpartition(".")[0]):
        return importlib.util.find_spec(name)
    outer = _variables(sys.modules.get(parent)).get("__spec__") or _find(parent)
    if not outer:
        return None
    for directory in outer.submodule_search_locations or ():
        finder = pkgutil.get_importer(directory)
        spec = finder.find_spec(name) if finder else None
        if spec:
            return spec
    return None
