"""Describes the Python interface: exported names, import paths, members and arguments."""

from __future__ import annotations

import ast
import dataclasses
import enum
import functools
import importlib
import inspect
import re
import runpy
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import msgspec

from compatibility.facts import Interface

PUBLIC_MODULES = (
    "timeball.client",
    "timeball.client.errors",
    "timeball.client.fencing",
    "timeball.client.fencing.postgres",
    "timeball.client.fencing.sqlite",
    "timeball.client.messages",
    "timeball.client.middleware",
    "timeball.client.otel",
    "timeball.client.runners",
    "timeball.client.sentry",
    "timeball.client.testing",
    "timeball.wheel",
    "timeball",
    "timeball.testing",
)
PROTOCOLS = {
    *("__call__", "__enter__", "__exit__", "__aenter__", "__aexit__"),
    *("__iter__", "__aiter__", "__len__", "__contains__", "__getitem__"),
}
ALIAS = "same object as "
_MISSING = object()


def exported_names() -> list[str]:
    """Every public name as `module:name`, then the defining module of each client class."""
    names, origins = [], []
    for module_name in PUBLIC_MODULES:
        module = importlib.import_module(module_name)
        for name in getattr(module, "__all__", None) or _defined_in(module):
            names.append(f"{module_name}:{name}")
            value = getattr(module, name)
            if inspect.isclass(value) and value.__module__.startswith("timeball.client"):
                origins.append(f"{value.__module__}:{value.__name__}")
    return list(dict.fromkeys(names + origins))


def describe(names: Iterable[str]) -> Interface:
    """Describe those of `names` that can be imported, and the members of the classes among them."""
    interface: Interface = {}
    first_names: dict[int, str] = {}
    for name in names:
        value = _resolve(name)
        if value is _MISSING:
            continue
        if not (inspect.isclass(value) or inspect.isroutine(value)):
            interface[name] = []
        elif first_names.setdefault(id(value), name) != name:
            interface[name] = [f"{ALIAS}{first_names[id(value)]}"]
        elif inspect.isclass(value):
            cls = _interpreted(value)
            interface[name] = _class_facts(cls)
            interface |= {f"{name}.{member}": facts for member, facts in _members(cls)}
        else:
            interface[name] = _function_facts(_interpreted(value))
    return interface


def _resolve(name: str):
    module, _, attribute = name.partition(":")
    try:
        return getattr(importlib.import_module(module), attribute, _MISSING)
    except ModuleNotFoundError:
        return _MISSING


def _source(module_name: str) -> Path:
    """Not by `__file__`, which is wrong for a compiled module that another one imported first."""
    module = sys.modules[module_name]
    if hasattr(module, "__path__"):
        return Path(module.__file__)
    package, _, name = module_name.rpartition(".")
    return Path(sys.modules[package].__path__[0], f"{name}.py")


def _interpreted(value):
    """The same class or function from its source: compiled ones lose some signatures."""
    module = value.__module__
    if not module.startswith("timeball.") or sys.modules[module].__file__.endswith(".py"):
        return value
    return _run_source(module)[value.__name__]


@functools.cache
def _run_source(module: str) -> dict:
    return runpy.run_path(str(_source(module)), run_name=module)


def _defined_in(module) -> list[str]:
    """The public names that a module or package without `__all__` defines rather than imports."""
    path = Path(module.__file__)
    names = []
    for source in sorted(path.parent.glob("*.py")) if path.stem == "__init__" else [path]:
        for node in ast.parse(source.read_text("utf-8")).body:
            targets = getattr(node, "targets", None) or [getattr(node, "target", node)]
            names += [getattr(one, "id", None) or getattr(one, "name", "_") for one in targets]
    return [name for name in names if not name.startswith("_") and hasattr(module, name)]


def _class_facts(cls: type) -> list[str]:
    facts = []
    if issubclass(cls, BaseException):
        facts += [f"subclass of {base.__name__}" for base in cls.__mro__[1:-1]]
    fields = _field_names(cls)
    has_init = any("__init__" in vars(base) for base in _own_classes(cls))
    if (fields or has_init) and not issubclass(cls, enum.Enum):
        facts += _argument_facts(inspect.signature(cls).parameters.values())
    # A keyword-only field has a position too, in `astuple`.
    return facts + [f"field {at}: {name}" for at, name in enumerate(fields)]


def _field_names(cls: type) -> Sequence[str]:
    """The fields of a struct, dataclass or named tuple, in their order."""
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    if issubclass(cls, msgspec.Struct):
        return cls.__struct_fields__
    return getattr(cls, "_fields", ()) if issubclass(cls, tuple) else ()


def _own_classes(cls: type) -> list[type]:
    return [base for base in cls.__mro__ if base.__module__.startswith("timeball.")]


def _members(cls: type) -> Iterator[tuple[str, list[str]]]:
    """Public methods, properties, fields, and attributes that methods assign to `self`."""
    names = set()
    for base in _own_classes(cls):
        names |= {*vars(base), *inspect.get_annotations(base), *_assigned_attributes(base)}
    for name in sorted(name for name in names if not name.startswith("_") or name in PROTOCOLS):
        yield name, _member_facts(inspect.getattr_static(cls, name, None))


@functools.cache
def _assigned_attributes(cls: type) -> list[str]:
    source = _source(cls.__module__).read_text("utf-8")
    body = re.search(rf"^class {cls.__name__}\b.*?(?=^[^\s)]|\Z)", source, re.M | re.S)
    return re.findall(r"\bself\.(\w+)(?=[:,][^\n]* = | = )", body[0]) if body else []


def _member_facts(member) -> list[str]:
    if isinstance(member, staticmethod):
        return _function_facts(member.__func__)
    if isinstance(member, classmethod):
        return _function_facts(member.__func__, bound=True)
    if inspect.isfunction(member):
        return _function_facts(member, bound=True)
    return []


def _function_facts(function, bound: bool = False) -> list[str]:
    facts = _argument_facts(list(inspect.signature(function).parameters.values())[bound:])
    if inspect.iscoroutinefunction(function):
        facts += ["awaitable", "requires await"]
    return facts


def _argument_facts(parameters: Iterable[inspect.Parameter]) -> list[str]:
    facts = []
    for position, parameter in enumerate(parameters):
        if parameter.kind is parameter.VAR_POSITIONAL:
            facts.append("any positional arguments")
        elif parameter.kind is parameter.VAR_KEYWORD:
            facts.append("any keywords")
        else:
            if parameter.kind is not parameter.KEYWORD_ONLY:
                facts.append(f"position {position}: {parameter.name}")
            if parameter.kind is not parameter.POSITIONAL_ONLY:
                facts.append(f"keyword {parameter.name}")
            if parameter.default is parameter.empty:
                facts.append(f"requires {parameter.name}")
    return facts
