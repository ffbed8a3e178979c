"""Reads definitions from the source, which has what objects lack: field docstrings, type stubs."""

import ast
import functools
import inspect
import itertools
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple


class Definition(NamedTuple):
    """A class, function or assignment, with its docstring and the module that contains it."""

    name: str
    node: Any
    doc: str
    module: str

    @property
    def is_function(self) -> bool:
        """Whether it is a function, method or property."""
        return isinstance(self.node, ast.FunctionDef | ast.AsyncFunctionDef)

    @property
    def decorators(self) -> list[str]:
        """The source text of its decorators."""
        return [ast.unparse(each) for each in getattr(self.node, "decorator_list", ())]


def _definitions(body: Sequence[ast.stmt], module: str) -> Iterator[Definition]:
    overloads: list[Any] = []
    for node, following in itertools.zip_longest(body, body[1:]):
        if isinstance(node, ast.If):  # TYPE_CHECKING
            yield from _definitions(node.body, module)
        elif isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            definition = Definition(node.name, node, ast.get_docstring(node) or "", module)
            if "overload" in definition.decorators:
                overloads.append(node)
            elif overloads:  # this is their implementation, which returns Any
                definition.node.returns, overloads = _return_type(overloads), []
            if not any(each.endswith(".setter") for each in definition.decorators):
                yield definition
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            text = getattr(following.value, "value", "") if isinstance(following, ast.Expr) else ""
            doc = inspect.cleandoc(text) if isinstance(text, str) else ""
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                for name in getattr(target, "elts", [target]):
                    yield Definition(ast.unparse(name), node, doc, module)


def _return_type(overloads: list[Any]) -> ast.expr:
    """Return the union of what overloads return once awaited, except for a special `self`."""
    general = [each.returns for each in overloads if not _has_special_self(each.args)]
    types = [re.sub(r"^Coroutine\[Any, Any, (.*)\]$", r"\1", ast.unparse(x)) for x in general]
    types = types or ["None"]  # a constructor
    return ast.parse(" | ".join(dict.fromkeys(types)), mode="eval").body


def _has_special_self(arguments: ast.arguments) -> bool:
    """`WithResult` is not special, because every task is one."""
    return any(
        x.arg == "self" and x.annotation and not ast.unparse(x.annotation).startswith("WithResult[")
        for x in arguments.posonlyargs + arguments.args
    )


def _source_of(module: str) -> Path:
    """Return the path of a module's source. That of a compiled module is not its `__file__`."""
    loaded = sys.modules[module]  # it has another name if `module` is an alias
    if folders := getattr(loaded, "__path__", None):
        return Path(folders[0], "__init__.py")
    package, _, name = loaded.__name__.rpartition(".")
    return Path(sys.modules[package].__path__[0], f"{name}.py")


@functools.cache
def in_module(module: str) -> dict[str, Definition]:
    """Return what an imported module defines."""
    tree = ast.parse(_source_of(module).read_text("utf-8"))
    return {each.name: each for each in _definitions(tree.body, module)}


@functools.cache
def find(module: str, name: str) -> Definition | None:
    """Return the definition of a name that a module defines or imports, if it is the client's."""
    value = getattr(sys.modules[module], name, None)
    candidates = [module, str(getattr(value, "__module__", ""))]
    if value is not None and not inspect.isclass(value):
        candidates += [
            other
            for other, loaded in sys.modules.items()
            if other.startswith("timeball.client.") and vars(loaded).get(name) is value
        ]
    for candidate in candidates:
        if candidate.startswith("timeball.client") and name in in_module(candidate):
            return in_module(candidate)[name]
    return None


def bases(cls: Definition) -> list[Definition]:
    """Return the direct base classes that are the client's."""
    names = [ast.unparse(base).partition("[")[0] for base in cls.node.bases]
    return [base for name in names if (base := find(cls.module, name))]


def own_members(cls: Definition) -> dict[str, Definition]:
    """Return what a class's body defines, and what its constructor assigns to `self`."""
    members = {each.name: each for each in _definitions(cls.node.body, cls.module)}
    if (constructor := members.get("__init__")) and constructor.is_function:
        for each in _definitions(constructor.node.body, cls.module):
            owner, _, name = each.name.partition(".")
            if owner == "self" and name.isidentifier():
                members.setdefault(name, each._replace(name=name))
    return members


def all_members(cls: Definition) -> dict[str, Definition]:
    """Return a class's own members, then those that it inherits."""
    members = own_members(cls)
    for base in bases(cls):
        members |= {name: each for name, each in all_members(base).items() if name not in members}
    return members
