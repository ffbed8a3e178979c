"""Runs random durable programs with classes that each run imports lazily, as after a restart."""

import sys
from contextlib import contextmanager
from importlib.abc import InspectLoader
from importlib.machinery import ModuleSpec

from support.tasks.replay_programs import Interpreter, World

PREFIX = "lazy_classes_"
SOURCE = """
import dataclasses

class Declined(Exception): ...

@dataclasses.dataclass
class Receipt:
    name: str
"""


class _Modules(InspectLoader):
    """Finds and loads any module with the prefix. Executions run at once, so each has its own."""

    def find_spec(self, name, _path, _target=None):
        return ModuleSpec(name, self) if name.startswith(PREFIX) and "." not in name else None

    def get_source(self, _name):
        return SOURCE


@contextmanager
def lazy_modules():
    sys.meta_path.append(finder := _Modules())
    try:
        yield
    finally:
        sys.meta_path.remove(finder)
        for name in {*sys.modules, *sys.lazy_modules}:
            if name.startswith(PREFIX):
                sys.modules.pop(name, None)
                sys.lazy_modules.discard(name)


class LazyInterpreter(Interpreter):
    """Its failing steps return and raise classes of modules that this run has not loaded."""

    def __init__(self, run, world: World, number: int) -> None:
        super().__init__(run, world)
        self._variables = {"__name__": __name__}
        for alias in ("errors", "values"):
            module = f"{PREFIX}{alias}_{number}"
            sys.modules.pop(module, None)
            exec(f"lazy import {module} as {alias}", self._variables)

    def _class(self, name: str) -> type:
        return eval(name, self._variables)

    async def _step(self, kind: str, name: str) -> object:
        if kind != "error":
            return await super()._step(kind, name)

        async def receipt():
            return self._class("values.Receipt")(name)

        try:
            value = await self._run.checkpoint(f"{name} receipt", receipt)
            assert value == self._class("values.Receipt")(name)
            return await self._run.checkpoint(name, self._write_and_decline, name)
        except self._class("errors.Declined"):
            return "failed"

    async def _write_and_decline(self, name: str) -> None:
        self._write(f"{name} fails")
        raise self._class("errors.Declined")
