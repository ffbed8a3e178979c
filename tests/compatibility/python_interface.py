"""Describes the Python interface: the names, members and arguments that the reference shows."""

import ast
import enum
import functools
import importlib
import inspect
import re
import runpy
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from compatibility.facts import Interface
from sitegen import public_api, python_reference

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
    """Every name that a public module exports, as `module:name`."""
    modules = map(importlib.import_module, PUBLIC_MODULES)
    return [
        f"{module.__name__}:{name}"
        for module in modules
        for name in getattr(module, "__all__", None) or _defined_in(module)
    ]


def documented() -> Interface:
    """Describe what the Python reference shows, under each name that exports it."""
    entries = python_reference.Reference().entries
    shown = {(entry.name, id(entry.value)) for entry in entries}
    names = [f"{entry.module}:{entry.name}" for entry in entries]
    names += [x for x in exported_names() if (x.partition(":")[2], id(_resolve(x))) in shown]
    described = describe(dict.fromkeys(names))
    return {subject: facts for subject, facts in described.items() if not _is_internal(subject)}


def _is_internal(subject: str) -> bool:
    module, _, path = subject.partition(":")
    name, _, member = path.partition(".")
    if not member or member in PROTOCOLS:
        return False
    classes = _resolve(f"{module}:{name}").__mro__
    return any(public_api.is_internal(cls.__name__, member) for cls in classes)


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
    """The base classes of an exception, and the constructor as far as the reference shows it."""
    facts = []
    if issubclass(cls, BaseException):
        facts += [f"subclass of {base.__name__}" for base in cls.__mro__[1:-1]]
        if cls.__name__ not in public_api.RAISED_BY_USERS:
            return facts
    if cls.__name__ in public_api.CREATED_BY_TIMEBALL or issubclass(cls, enum.Enum):
        return facts
    if any("__init__" in vars(base) for base in _own_classes(cls)):
        parameters = inspect.signature(cls).parameters.values()
        facts += _argument_facts(x for x in parameters if x.name not in public_api.TEST_ARGUMENTS)
    elif hasattr(cls, "__struct_fields__") or hasattr(cls, "_fields"):
        facts += _argument_facts(inspect.signature(cls).parameters.values())
    return facts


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
