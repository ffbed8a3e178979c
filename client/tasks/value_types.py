"""Resolves the annotations of a task, and decodes values by them."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterator
from types import NoneType, SimpleNamespace, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints
from zoneinfo import ZoneInfo

import msgspec

from timeball.client import pydantic_models
from timeball.client.messages.validation import explain
from timeball.client.tasks.values import convert

_SIMPLE: frozenset[type] = frozenset({str, int, float, bool, NoneType})


class ValueType:
    """The annotation of a parameter or result.

    `kind` is the type for msgspec. It is `Any` if only Pydantic can decode the annotation, as for a
    union of models; `load` then does that.
    """

    def __init__(self, function: Callable[..., Any], annotation: Any, what: str) -> None:
        """Raises TypeError, naming `what`, if values of this type cannot be decoded."""
        self.kind: Any = Any
        self.load: Callable[[Any], Any] | None = None
        try:
            self._choose_decoder(resolve(function, annotation))
        except NameError as error:
            raise TypeError(
                f"{what}: cannot resolve {error.name!r} in its annotation; define or import it at "
                "module level, before the task and outside of `if TYPE_CHECKING`"
            ) from None
        except (TypeError, NotImplementedError) as error:
            raise TypeError(f"{what} has a type that cannot be decoded: {error}") from None
        if unsupported := next(filter(None, map(_unsupported, _parts(self.kind))), ""):
            raise TypeError(
                f"{what} has a type that cannot be sent ({unsupported}); use built-in types, "
                "dataclasses, msgspec structs or Pydantic models"
            )

    def decode(self, plain: Any) -> Any:
        """Convert a value that has travelled. Raises ValueError, which says where it differs."""
        if self.load is not None:
            return self.load(plain)
        try:
            return convert(plain, self.kind)
        except msgspec.ValidationError as error:
            raise ValueError(": ".join(filter(None, explain(error, self.kind, plain)))) from None

    @functools.cached_property
    def simple_types(self) -> frozenset[type]:
        """The types of which every value is valid and arrives as it is, such as `int`."""
        if self.load is not None:
            return frozenset()
        if self.kind is Any:
            return _SIMPLE
        union = get_origin(self.kind) in (Union, UnionType)
        members = get_args(self.kind) if union else (self.kind,)
        return frozenset(each for each in _SIMPLE if each in members)

    def has_other_keys(self) -> bool:
        """Return whether the type contains a dict whose keys are not strings."""
        types = msgspec.inspect
        return any(
            isinstance(part, types.DictType)
            and not isinstance(part.key_type, types.StrType | types.AnyType)
            for part in _parts(self.kind)
        )

    def _choose_decoder(self, kind: Any) -> None:
        try:
            msgspec.json.Decoder(kind)
        except TypeError:
            if not pydantic_models.mentions_model(kind):
                raise
            self.load = pydantic_models.loader(kind)
        else:
            self.kind = kind


def resolve(function: Callable[..., Any], annotation: Any) -> Any:
    """Evaluate an annotation of `function`; a missing one is `Any`. Raises NameError."""
    if annotation is inspect.Parameter.empty:
        return Any
    holder = SimpleNamespace(__annotations__={"it": annotation})
    kind = get_type_hints(holder, _globals(function), include_extras=True)["it"]
    return Any if kind is object else kind


def _globals(function: Any) -> dict[str, Any]:
    """Return the namespace in which the annotations of a callable were written."""
    function = inspect.unwrap(function)
    if isinstance(function, functools.partial):
        return _globals(function.func)
    module = inspect.getmodule(function)
    return getattr(function, "__globals__", vars(module) if module else {})


def _parts(kind: Any) -> Iterator[msgspec.inspect.Type]:
    """Yield a type and every type within it, once each."""
    types = msgspec.inspect
    seen: set[int] = set()
    pending: list[Any] = [types.type_info(kind)]
    for part in pending:
        if isinstance(part, tuple):
            pending.extend(part)
        elif isinstance(part, types.Type | types.Field) and id(part) not in seen:
            seen.add(id(part))
            pending.extend(msgspec.structs.astuple(part))
            if isinstance(part, types.Type):
                yield part


def _unsupported(kind: msgspec.inspect.Type) -> str:
    """Name a type that no value could be sent for; empty for any other."""
    types = msgspec.inspect
    if isinstance(kind, types.CustomType):
        known = kind.cls in (ZoneInfo, object) or pydantic_models.is_model_class(kind.cls)
        return "" if known else kind.cls.__qualname__
    if isinstance(kind, types.RawType | types.ExtType):
        return "raw MessagePack"
    composite = (types.CollectionType, types.TupleType, types.NamedTupleType, types.NoneType)
    composite_key = (*composite, types.StructType, types.DataclassType, types.BoolType)
    if isinstance(kind, types.DictType) and isinstance(kind.key_type, composite_key):
        return "dict keys that are neither strings nor numbers"
    return ""
