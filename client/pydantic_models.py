"""Converts Pydantic models to and from JSON-compatible data.

Pydantic is optional and never imported first here: a program that has a model has imported it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeGuard, get_args, get_origin

import msgspec

if TYPE_CHECKING:
    from pydantic import BaseModel


def is_model_class(kind: object) -> TypeGuard[type[BaseModel]]:
    """Return whether `kind` is a Pydantic 2 model class."""
    main = sys.modules.get("pydantic.main")
    return (
        main is not None
        and isinstance(kind, type)
        and issubclass(kind, main.BaseModel)
        and hasattr(kind, "model_dump")
    )


def mentions_model(annotation: object) -> bool:
    """Return whether an annotation is a model, or a union or container with one."""
    return is_model_class(get_origin(annotation) or annotation) or any(
        map(mentions_model, get_args(annotation))
    )


def dump(model: BaseModel) -> Any:
    """Return a model as JSON-compatible data, by field name. Raises ValueError."""
    return model.model_dump(mode="json", by_alias=False, round_trip=True, warnings=False)


def load(kind: type[BaseModel], plain: Any) -> BaseModel:
    """Validate data from `dump` as a model. Raises ValueError."""
    return _validate(kind.model_validate_json, plain)  # type: ignore[no-any-return]


def loader(annotation: Any) -> Callable[[Any], Any]:
    """Return a function like `load` for any annotation that Pydantic supports. Raises TypeError."""
    from pydantic import PydanticUserError, TypeAdapter

    try:
        adapter = TypeAdapter(annotation)
    except PydanticUserError as error:
        raise TypeError(error.message.partition(". ")[0]) from None
    return lambda plain: _validate(adapter.validate_json, plain)


def _validate(validate_json: Callable[..., Any], plain: Any) -> Any:
    """Validate as JSON, in which even a strict model accepts a string for a date or a UUID."""
    from pydantic import ValidationError

    try:
        return validate_json(msgspec.json.encode(plain), by_name=True)
    except ValidationError as error:
        faults = [
            ": ".join(filter(None, [".".join(map(str, fault["loc"])), fault["msg"]]))
            for fault in error.errors()[:3]
        ]
        raise ValueError("; ".join(faults)) from None
