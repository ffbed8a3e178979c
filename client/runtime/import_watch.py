"""Calls a function once the program has imported a library, which may be in the middle of a job."""

import sys
import threading
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_callbacks: dict[str, tuple[Callable[[], object], ...]] = {}
_lock = threading.Lock()


def after_import(module: str, callback: Callable[[], object]) -> None:
    """Have a later import of `module` call `callback`, before the importer goes on."""
    with _lock:
        if not _callbacks:
            sys.meta_path.insert(0, _Finder())
        if callback not in (known := _callbacks.get(module, ())):
            _callbacks[module] = (*known, callback)


class _Finder:
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in _callbacks:
            return None
        # Only later ones, because an earlier finder may be asking this one in the same way.
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if (spec := finder.find_spec(name, path, target)) is not None:
                if spec.loader is not None:
                    spec.loader = _Loader(spec)  # type: ignore[assignment]
                return spec
        return None


class _Loader:
    def __init__(self, spec: ModuleSpec) -> None:
        self._spec = spec
        self._original: Any = spec.loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)

    def exec_module(self, module: ModuleType) -> None:
        # Other code finds a package's files by the class of its loader.
        self._spec.loader = module.__loader__ = self._original
        self._original.exec_module(module)
        for callback in _callbacks[self._spec.name]:
            callback()
