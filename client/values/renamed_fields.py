"""Warns when stored data has a field that its type lacks, and lacks one that the type has.

That is what a renamed field looks like after a deploy: the old value is dropped, and the new field
gets its default. Adding or removing a field alone is an ordinary change, and is not reported.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from typing import Any, get_origin

import msgspec

from timeball.client.runtime.running import EXECUTION
from timeball.client.values import pydantic_models
from timeball.client.values.annotations import attributes_of, fields_of, is_typed_dict, parts

log = logging.getLogger("timeball.client")

_ITEMS_CHECKED = 100
"""Of each list or dict. One program has encoded all its items, so the first stand for the rest."""
_NAMES_SHOWN = 5
_COLLECTIONS = (list, tuple, set, frozenset)
VALUE_IS_LOST = "its value is lost"
"""Part of the warning, by which a check before a deploy tells it from harmless ones."""


class FieldCheck:
    """The check for the values of one annotation."""

    def __init__(self, kind: Any) -> None:
        classes = [get_origin(part) or part for part in parts(kind)]
        # A decoded `TypedDict` is a plain dict, so only the annotation knows its class.
        self._typed_dicts = [each for each in classes if is_typed_dict(each)]
        self.has_records = any(
            pydantic_models.is_model_class(each) or fields_of(each) is not None for each in classes
        )

    def warn(self, what: str, plain: Any, value: Any) -> None:
        """Warn the current execution, or else the log. `value` was decoded from `plain`."""
        for name, dropped, missing in self._find(plain, value):
            text = (
                f"{what} has the field {_listed(dropped)}, which {name} lacks, and lacks its field"
                f" {_listed(missing)}. If that was renamed, {VALUE_IS_LOST}: accept both names"
                " until the jobs with the old one have ended"
            )
            if (context := EXECUTION.get(None)) is None:
                log.warning("%s", text)
            else:
                context.warn(text)
            return  # only the first finding is reported

    def _find(self, plain: Any, value: Any) -> Iterator[tuple[str, list[str], list[str]]]:
        pairs: Any = ()
        if type(plain) is list:
            pairs = zip(plain, value, strict=False) if isinstance(value, _COLLECTIONS) else ()
        elif type(plain) is not dict:
            return
        elif (names := _stored_names(type(value))) is not None:  # type: ignore[arg-type]
            if not plain.keys() <= names.keys():
                kept = _other_stored_names(value)
                given = {names[key] for key in plain if key in names}
                dropped = [key for key in plain if key not in names and key not in kept]
                missing = [name for name in dict.fromkeys(names.values()) if name not in given]
                if dropped and missing:
                    yield type(value).__name__, dropped, missing
            pairs = (
                (plain[key], getattr(value, names[key], None)) for key in plain if key in names
            )
        elif isinstance(value, Mapping) and len(value) == len(plain):
            pairs = zip(plain.values(), value.values(), strict=True)
            if value.keys() == plain.keys():  # a `TypedDict` may have another order
                pairs = ((plain[key], value[key]) for key in plain)
        # Decoding has dropped keys, which it does for those that a `TypedDict` lacks.
        elif isinstance(value, Mapping):
            yield from self._of_typed_dict(plain, value)
        for inner, decoded in islice(pairs, _ITEMS_CHECKED):
            if type(inner) is dict or type(inner) is list:
                yield from self._find(inner, decoded)

    def _of_typed_dict(
        self, plain: dict[str, Any], value: Mapping[str, Any]
    ) -> Iterator[tuple[str, list[str], list[str]]]:
        for kind in self._typed_dicts:
            if value.keys() == plain.keys() & kind.__annotations__.keys():
                if missing := [name for name in kind.__annotations__ if name not in value]:
                    yield kind.__name__, [key for key in plain if key not in value], missing
                return


@functools.lru_cache(maxsize=1_024)
def _stored_names(kind: type) -> dict[str, str] | None:
    """Return a record's attributes by the names that they may be stored under; else None."""
    if pydantic_models.is_model_class(kind):
        return {
            stored: name
            for name, field in kind.model_fields.items()
            for stored in (name, field.alias, *_aliases(field.validation_alias))
            if isinstance(stored, str)
        }
    if issubclass(kind, msgspec.Struct):
        return dict(zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True))
    names = attributes_of(kind)
    return None if names is None else {name: name for name in names}


def _other_stored_names(record: Any) -> Collection[str | None]:
    """Return what a record accepts besides its fields: a tag, extra or computed values."""
    if isinstance(record, msgspec.Struct):
        return [record.__struct_config__.tag_field]
    extra = getattr(record, "model_extra", None) or ()
    return [*extra, *getattr(type(record), "model_computed_fields", ())]


def _aliases(alias: Any) -> list[Any]:
    return list(getattr(alias, "choices", [alias]))


def _listed(names: list[str]) -> str:
    return ", ".join(map(repr, names[:_NAMES_SHOWN]))
