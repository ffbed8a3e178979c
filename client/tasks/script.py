"""Gives a module that imports the running script that script, and no second copy.

Python runs `tasks.py` as `__main__`, so `from tasks import app` would run it again. The second
`App` would get the importer's tasks, and no worker.
"""

import dis
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

from timeball.client.runtime.script_names import importable_name

_SERVERS = ("uvicorn", "gunicorn", "granian", "hypercorn.run")
"""Web servers that a script can start with its own name, as in "main:web"."""

_shared: dict[str, ModuleType] = {}
"""The running script, by its `importable_name`. Under another name, its tasks have other names."""
_included: set[str] = set()
"""The modules that the script's own apps include."""


def share_if_script(module: str, include: Sequence[str] = ()) -> None:
    """If this module is the running script, let later imports of its file return it."""
    name = importable_name(module)
    if name is None or name == module or PathFinder not in sys.meta_path:
        return
    if not _shared:
        # Built-in modules and earlier import hooks keep their precedence.
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _ScriptFinder())
    _shared[name] = sys.modules[module]
    _included.update(include)


def imported_name(module: str) -> str:
    """Return the name under which this process has imported its script, or else `module`."""
    for name, script in _shared.copy().items():
        if sys.modules.get(name) is script and script.__name__ == module:
            return name
    return module


def file_of(module: ModuleType | None) -> str | None:
    """Return the real path of a module's file, if it has one."""
    file = getattr(module, "__file__", None)
    return os.path.realpath(file) if file else None


class _ScriptFinder:
    """Unlike an entry in `sys.modules`, this also imports the script's package, and binds to it."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, _target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in _shared else None
        if spec is None or spec.origin is None:
            return None
        # A script that `runpy` or IPython's `%run` has finished is no longer `__main__`.
        running = sys.modules.get(getattr(_shared[name], "__name__", ""))
        if os.path.realpath(spec.origin) != file_of(running):
            return None  # also the package `shop` beside the script `shop.py`
        # `uvicorn.run("main:web")` must load the script again, with the variables that its main
        # block or `env_file` has set. The included modules then import that copy.
        has_server = any(server in sys.modules for server in _SERVERS)
        if has_server and sys.modules.keys().isdisjoint(_included):
            return None
        spec.loader = _ScriptLoader(name, spec.origin, spec.loader)
        return spec


class _ScriptLoader(SourceFileLoader):
    def __init__(self, name: str, path: str, original: Any) -> None:
        super().__init__(name, path)
        self._original = original

    def get_code(self, fullname: str) -> CodeType | None:
        """The script may be in a zip file, or have only bytecode."""
        code: CodeType | None = self._original.get_code(fullname)
        return code

    def exec_module(self, module: ModuleType) -> None:
        """An import returns what its loader leaves in `sys.modules`."""
        script = _shared[self.name]
        sys.modules[module.__name__] = script
        self._script_name = script.__name__
        self._copy = module
        self._has_run_copy = False
        # The bytecode shows, without running it, which names the script may still define.
        code = self.get_code(self.name)
        self._names = code.co_names if code else ()
        instructions = dis.get_instructions(code) if code else ()
        self._assigned = {each.argval for each in instructions if each.opname == "STORE_NAME"}
        vars(script).setdefault("__getattr__", self._later_name)

    def _later_name(self, name: str) -> object:
        """Take a name that the script has yet to define from a second copy, as Python would.

        Otherwise a circular import would fail. Libraries probe modules for many other names.
        """
        if name == "__name__":  # IPython's `%run` deletes it at the end, and `inspect` needs it
            return self._script_name
        if name == "__all__" and self._is_unfinished():  # `from main import *`
            defined = vars(self._second_copy())
            return defined.get(name, [each for each in defined if not each.startswith("_")])
        if name.startswith("__") or name not in self._names:
            raise AttributeError(f"module {self.name!r} has no attribute {name!r}")
        return getattr(self._second_copy(), name)

    def _is_unfinished(self) -> bool:
        """A worker imports the included modules, so the script has defined all that they need."""
        is_included = not sys.modules.keys().isdisjoint(_included)
        return not is_included and not self._assigned <= vars(_shared[self.name]).keys()

    def _second_copy(self) -> ModuleType:
        if not self._has_run_copy:
            # This comes first, because the copy's own imports may ask for a name again.
            self._has_run_copy = True
            super().exec_module(self._copy)
        return self._copy
