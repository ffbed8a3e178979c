"""Evaluates the annotations of a task, and takes them apart."""

import dataclasses
import functools
import inspect
from annotationlib import Format
from collections import abc
from collections.abc import Callable, Iterable, Sequence
from types import SimpleNamespace, UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    Never,
    NoExtraItems,
    NoReturn,
    NotRequired,
    ReadOnly,
    Required,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

from timeball.client.runtime.containers import DICT_TYPES, SET_TYPES
from timeball.client.runtime.lazy_imports import without_pending
from timeball.client.values import pydantic_models

LISTS = (list, abc.Iterable, abc.Collection, abc.Sequence, abc.MutableSequence)
SETS: tuple[Any, ...] = (*SET_TYPES, abc.Set, abc.MutableSet)
AS_DICT = (dict, abc.Mapping, abc.MutableMapping)
"""The mappings that are decoded as a dict."""
MAPPINGS = (*AS_DICT, *DICT_TYPES)
UNRESOLVED_REMEDY = (
    "import it at module level, with `lazy import` or `lazy from` in place of `if TYPE_CHECKING`"
)


class Unresolved(TypeError):
    """An annotation names something that does not exist, or not yet, as during an import."""

    def __init__(self, what: str, error: NameError | AttributeError | ImportError) -> None:
        if isinstance(error, ImportError):
            super().__init__(f"{what}: cannot import what its annotation names: {error}")
            return
        name = repr(error.name) if error.name else f"a name ({error})"
        super().__init__(f"{what}: cannot resolve {name} in its annotation; {UNRESOLVED_REMEDY}")


def resolve(
    function: Callable[..., Any],
    annotation: Any,
    *,
    may_import: bool = True,
    format: Format = Format.VALUE,
) -> Any:
    """Evaluate an annotation of `function`; a missing one is `Any`.

    Without `may_import`, a lazy import that has not been performed counts as an undefined name.
    Raises NameError, AttributeError or ImportError.
    """
    if annotation is inspect.Parameter.empty:
        return Any
    # The names in an annotation belong to the function's module, and not to its decorator's.
    function = inspect.unwrap(function)
    if isinstance(function, functools.partial):
        return resolve(function.func, annotation, may_import=may_import, format=format)
    module = inspect.getmodule(function)
    names = getattr(function, "__globals__", vars(module) if module else {})
    if not may_import:
        names = without_pending(names)
    # A method of `class Box[T]` may name the parameters of its class.
    owner = names.get(getattr(function, "__qualname__", "").rpartition(".")[0])
    parameters = {
        each.__name__: each
        for scope in (owner, function)
        for each in getattr(scope, "__type_params__", ())
    }
    # One annotation is evaluated alone, so that another's undefined name does not fail it.
    holder = SimpleNamespace(__annotations__={"it": annotation})
    hints = get_type_hints(holder, names, parameters or None, include_extras=True, format=format)
    return Any if hints["it"] is object else hints["it"]


def is_alias(kind: Any) -> bool:
    """Return whether `kind` was defined by a `type` statement, or by its backport."""
    # The name is compared, because the backport has a class of its own.
    return type(get_origin(kind) or kind).__name__ == "TypeAliasType"


def expand(kind: Any) -> Any:
    """Return what an alias, a `NewType` or a type variable stands for. Raises NameError."""
    if is_alias(kind):
        alias = get_origin(kind) or kind
        return expand(_substitute(alias.__value__, alias.__type_params__, get_args(kind)))
    if isinstance(kind, TypeVar):
        return expand(kind.__bound__ or Any)
    if hasattr(kind, "__supertype__"):
        return expand(kind.__supertype__)
    return type(None) if kind is None else kind


def members(kind: Any) -> list[Any]:
    """Return the members of a union, or else the type alone."""
    kind = expand(kind)
    if get_origin(kind) in (Union, UnionType):
        return [member for each in get_args(kind) for member in members(each)]
    return [kind]


def is_typed_dict(cls: Any) -> bool:
    """Return whether `cls` is a `TypedDict`, of `typing` or of its backport."""
    # `typing.is_typeddict` does not recognise the backport's classes.
    return isinstance(cls, type) and hasattr(cls, "__required_keys__")


def attributes_of(cls: type) -> Sequence[str] | None:
    """Return the fields of a struct, a dataclass or an attrs class; None for any other class."""
    if issubclass(cls, msgspec.Struct):
        return cls.__struct_fields__
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    attributes = getattr(cls, "__attrs_attrs__", None)
    return None if attributes is None else [attribute.name for attribute in attributes]


def _names_of_fields(kind: Any) -> Sequence[str] | None:
    return list(kind.model_fields) if pydantic_models.is_model_class(kind) else attributes_of(kind)


field_names: Callable[[Any], Sequence[str] | None] = functools.lru_cache(1_024)(_names_of_fields)
"""Like `attributes_of`, also for a Pydantic model."""


def fields_of(kind: Any) -> dict[str, Any] | None:
    """Return the field types of a record that msgspec decodes; None for any other type."""
    cls = get_origin(kind) or kind
    if not isinstance(cls, type):
        return None
    names: Iterable[str] | None
    if is_typed_dict(cls):
        names = cls.__annotations__
    elif issubclass(cls, tuple) and hasattr(cls, "_fields"):
        names = cls._fields
    elif (names := attributes_of(cls)) is None:
        return None
    parameters = getattr(cls, "__parameters__", ())
    hints = _hints_of(cls)
    return {name: _substitute(hints.get(name, Any), parameters, get_args(kind)) for name in names}


@functools.lru_cache(maxsize=1_024)
def _hints_of(cls: type) -> dict[str, Any]:
    scope = {each.__name__: each for each in getattr(cls, "__type_params__", ())}
    hints = get_type_hints(cls, localns=scope or None, include_extras=True)
    return {name: _without_read_only(kind) for name, kind in hints.items()}


def _without_read_only(kind: Any) -> Any:
    origin = get_origin(kind)
    if origin not in (ReadOnly, Required, NotRequired, Annotated):
        return kind
    first, *metadata = get_args(kind)
    inner = _without_read_only(first)
    if origin is ReadOnly:
        return inner
    if inner is first:
        return kind
    return origin[(inner, *metadata)] if metadata else origin[inner]


def required_keys(cls: Any) -> set[str]:
    """Return those of a `TypedDict`. Its `__required_keys__` overlooks a postponed annotation."""
    marked = {Required: True, NotRequired: False}
    return {
        name
        for name, kind in _hints_of(cls).items()
        if marked.get(get_origin(kind), name in cls.__required_keys__)
    }


def extra_items_of(kind: Any) -> Any:
    """Return the type of the undeclared items of a `TypedDict`; None if it takes none."""
    cls = get_origin(kind) or kind
    if not is_typed_dict(cls) or getattr(cls, "__closed__", None):
        return None
    extra = getattr(cls, "__extra_items__", NoExtraItems)
    if extra is NoExtraItems:  # a class does not inherit that attribute
        bases = getattr(cls, "__orig_bases__", ())
        extra = next(filter(None, map(extra_items_of, bases)), Never)
    else:
        extra = _without_read_only(resolve(cls, extra))
    if extra in (Never, NoReturn):
        return None
    return _substitute(extra, getattr(cls, "__parameters__", ()), get_args(kind))


def parts(kind: Any, *, of_models: bool = False) -> Sequence[Any]:
    """Return a type and every type within it, once each. Raises NameError.

    The fields of Pydantic models are left out, unless `of_models` is set.
    """
    # A model's fields change when Pydantic resolves its forward references, so they are not cached.
    if is_hashable(kind) and not of_models:
        return _cached_parts(kind, of_models)
    return _parts(kind, of_models)


def is_hashable(kind: Any) -> bool:
    """Return whether a type can be a key. The metadata of `Annotated` may forbid that."""
    try:
        hash(kind)
    except TypeError:
        return False
    return True


def _parts(kind: Any, of_models: bool) -> Sequence[Any]:
    found = [kind]
    seen = set[Any]()
    for part in found:  # it grows meanwhile; each type is added once, so a recursive one ends
        origin = get_origin(part)
        inner: Any
        if (expanded := expand(part)) is not part:
            inner = [expanded]
        elif origin is Annotated:
            inner = get_args(part)[:1]  # the rest is metadata
        elif of_models and pydantic_models.is_model_class(part):
            inner = [field.annotation for field in part.model_fields.values()]
        elif (fields := fields_of(part)) is not None:
            inner = [*fields.values(), *filter(None, [extra_items_of(part)])]
        else:
            inner = () if origin is Literal else get_args(part)  # a literal has values, not types
        for each in inner:
            if is_hashable(each):
                is_new = each not in seen and each != kind
                seen.add(each)
            else:
                is_new = each not in found
            if is_new:
                found.append(each)
    return found


_cached_parts = functools.lru_cache(maxsize=1_024, typed=True)(_parts)


def _substitute(kind: Any, parameters: tuple[Any, ...], arguments: tuple[Any, ...]) -> Any:
    """Replace type variables with the arguments of their generic class or alias."""
    given = dict(zip(parameters, arguments, strict=False))
    if isinstance(kind, TypeVar):
        return given.get(kind, kind)
    if given and get_origin(kind) and (free := getattr(kind, "__parameters__", ())):
        return kind[tuple(given.get(each, each) for each in free)]
    return kind
