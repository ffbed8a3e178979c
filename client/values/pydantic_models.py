"""Converts Pydantic models to and from JSON-compatible data.

Pydantic is optional and never imported first here: a program that has a model has imported it.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Any, TypeGuard, get_args, get_origin

import msgspec

if TYPE_CHECKING:
    from pydantic import BaseModel, TypeAdapter


def is_model_class(kind: object) -> TypeGuard[type[BaseModel]]:
    """Return whether `kind` is a Pydantic 2 model class."""
    main = sys.modules.get("pydantic.main")
    return (
        main is not None
        and isinstance(kind, type)
        and issubclass(kind, main.BaseModel)
        and hasattr(kind, "model_dump")
    )


def has_constraints(annotation: Any) -> bool:
    """Return whether this is `Annotated` with something that only Pydantic checks."""
    return get_origin(annotation) is Annotated and any(
        map(_is_constraint, get_args(annotation)[1:])
    )


def _is_constraint(metadata: object) -> bool:
    packages = {base.__module__.partition(".")[0] for base in type(metadata).__mro__}
    return not packages.isdisjoint({"pydantic", "annotated_types"})


def dump(model: BaseModel) -> Any:
    """Return a model as JSON-compatible data. Raises ValueError.

    The keys are its field names, unless `load` would take one of them for another field's alias.
    """
    by_alias = _has_ambiguous_names(type(model))
    return model.model_dump(mode="json", by_alias=by_alias, round_trip=True, warnings=False)


@functools.lru_cache(maxsize=1_024)
def _has_ambiguous_names(kind: type[BaseModel]) -> bool:
    fields = kind.model_fields
    return any(field.alias != name and field.alias in fields for name, field in fields.items())


def load(kind: type[BaseModel], plain: Any) -> BaseModel:
    """Validate data from `dump` as a model. Raises ValueError."""
    return _validate(kind.model_validate_json, plain)  # type: ignore[no-any-return]


def loader(annotation: Any) -> Callable[[Any], Any]:
    """Return a function like `load` for any annotation that Pydantic supports. Raises TypeError."""
    return functools.partial(_validate, _adapter(annotation).validate_json)


def checker(annotation: Any) -> Callable[[Any], None]:
    """Return a function that raises ValueError for a value that breaks these constraints.

    What a validator returns is not used: the value stays as it was sent. Raises TypeError.
    """
    try:
        adapter = _adapter(annotation)
    except TypeError:  # a type that only msgspec knows, which has validated it
        adapter = _adapter(Annotated[(Any, *get_args(annotation)[1:])])

    def check(value: Any) -> None:
        with _explained():
            adapter.validate_python(value)

    return check


def _adapter(annotation: Any) -> TypeAdapter[Any]:
    try:
        from pydantic import PydanticUserError, TypeAdapter
    except ImportError:
        raise TypeError("its constraints need Pydantic: pip install pydantic") from None
    try:
        return TypeAdapter(annotation)
    except PydanticUserError as error:
        raise TypeError(error.message.partition(". ")[0]) from None


def _validate(validate_json: Callable[..., Any], plain: Any) -> Any:
    """Validate as JSON, in which even a strict model accepts a string for a date or a UUID."""
    with _explained():
        return validate_json(msgspec.json.encode(plain, enc_hook=str), by_name=True)


@contextmanager
def _explained() -> Iterator[None]:
    from pydantic import ValidationError

    try:
        yield
    except ValidationError as error:
        faults = [
            ": ".join(filter(None, [".".join(map(str, fault["loc"])), fault["msg"]]))
            for fault in error.errors()[:3]
        ]
        raise ValueError("; ".join(faults)) from None
