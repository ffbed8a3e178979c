"""Leaves out the fields of records that have their defaults, so that a new one changes no hash.

A record is a dataclass, a struct, an attrs class, a named tuple or a Pydantic model. In a payload
it has become a dict, which is recognised by having exactly the keys of a class that an annotation
has named, or a list.

A run stores the hash of all fields. If some have their defaults, it also stores the hash without
them, and a hash of each. Two calls match if one only has more such fields. A hash never calls a
`default_factory` other than an empty container's, so a replay accepts any value in such a new
field.

A declared schedule, and a call of an older worker, have one hash only. The worker then tries forms
that lack fields. A schedule's form counts only if the task decodes it to the same arguments.
"""

import dataclasses
import functools
import sys
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, combinations, islice, repeat
from typing import Any, NamedTuple, get_origin

import msgspec

from timeball.client.definitions.headers import TaskCall
from timeball.client.runtime.containers import COLLECTION_TYPES, DICT_TYPES
from timeball.client.values import pydantic_models
from timeball.client.values.annotations import parts
from timeball.client.values.plain import UNSET_FIELDS, to_plain
from timeball.client.values.rewriting import Altered

_MAX_COMBINATIONS = 64
_MAX_CLASSES_PER_SHAPE = 16
_MAX_PARTS = 20_000
_SCALARS = frozenset({str, int, float, bool, bytes, type(None)})
_NEW_TYPES = (frozendict, sentinel)
"""Release 0.25 leaves these out of its hashes."""
_HINT_KEYS = ("types", "hints")
_COMPUTED = sentinel("_COMPUTED")
"""Stands for a default that the user's function computes. Calling it could have side effects."""

_Field = tuple[frozenset[Any], Any]
"""The keys of all fields of a record, and one of them."""
Omitted = dict[_Field, list[tuple[int, Any]]]
"""For each field that was left out: from which records, by their numbers, and with which values."""
_classes: dict[frozenset[Any], tuple[type, ...]] = {}
"""The records by the keys, or the indexes, that they have in a payload."""


class _Declared(NamedTuple):
    """Describes a field as dataclasses, msgspec and Pydantic do."""

    default: Any
    default_factory: Any = None


def note_records(kind: Any) -> None:
    """Remember the records within an annotation."""
    # Pydantic may resolve a name within a model that `parts` cannot. The task is valid anyway.
    with suppress(NameError, TypeError):
        for part in parts(kind, of_models=True):
            if isinstance(cls := get_origin(part) or part, type) and _declared_fields(cls):
                keys = set(encoded_names(cls).values())
                if issubclass(cls, msgspec.Struct) and (config := cls.__struct_config__).tag_field:
                    keys.add(0 if config.array_like else config.tag_field)
                if cls not in (known := _classes.get(frozenset(keys), ())):
                    _classes[frozenset(keys)] = (cls, *known)[:_MAX_CLASSES_PER_SHAPE]


def note_payload(payload: Any) -> None:
    """Remember the class of a payload that is no task's call, and so has no annotation."""
    if not isinstance(payload, TaskCall):
        _note_class(payload.__class__)


_note_class = functools.lru_cache(maxsize=1_024)(note_records)


def fields_of_record(value: Any) -> Mapping[Any, Any] | None:
    """Return the fields of a dict, a struct, a dataclass or a model; None for any other value."""
    if type(value) is dict or isinstance(value, DICT_TYPES):
        return value
    if (read := _reader_of(type(value))) is None:  # type: ignore[arg-type]
        return None
    return read(value)


@functools.lru_cache(maxsize=1_024)
def _reader_of(cls: Any) -> Callable[[Any], dict[str, Any]] | None:
    if issubclass(cls, msgspec.Struct):
        return msgspec.structs.asdict
    if dataclasses.is_dataclass(cls):
        names = [field.name for field in dataclasses.fields(cls)]
    elif hasattr(cls, "__pydantic_validator__"):
        names = list(cls.model_fields)
    else:
        return None
    return lambda value: dict(zip(names, map(getattr, repeat(value), names), strict=True))


def without_defaults(
    values: Sequence[Any], *, as_released: bool = False
) -> tuple[list[Any], Omitted, bool]:
    """Return the canonical form of the values, the fields it lacks, and if it lacks new types."""
    omitter = _Omitter(as_released=as_released)
    return omitter.apply(values), omitter.omitted, omitter.has_new_types


def earlier_forms(values: Sequence[Any], *, lists: bool = False) -> Iterator[list[Any]]:
    """Yield what the values may have been before their classes gained fields, likeliest first.

    A field whose default is computed may be new whatever its value. With `lists`, any list of the
    right length is taken for a record, so the caller must check the form.
    """
    finder = _Omitter(None, computed=True, lists=lists)
    finder.apply(values)
    fields = tuple(reversed(finder.omitted))  # a new field is usually the last
    sizes = range(1, len(fields) + 1)
    several = islice((x for n in sizes[1:] for x in combinations(fields, n)), _MAX_COMBINATIONS)
    for chosen in dict.fromkeys(chain((fields[:n] for n in sizes), zip(fields), several)):
        yield _Omitter(frozenset(chosen), computed=True, lists=lists).apply(values)


def without_new_types(values: Sequence[Any]) -> list[Any] | None:
    """Return the values as release 0.25 hashes them; None if that is as they are."""
    omitter = _Omitter((), as_released=True)
    form = omitter.apply(values)
    return form if omitter.has_new_types else None


class _Fields(dict[Any, Any]):
    """Stands for a record, also in a set or as a key."""

    __hash__ = object.__hash__  # type: ignore[assignment]


class _Omitter:
    """Copies values without the fields that have their defaults: all of them, or the `chosen`."""

    def __init__(
        self,
        chosen: Container[_Field] | None = None,
        *,
        computed: bool = False,
        lists: bool = False,
        as_released: bool = False,
    ) -> None:
        self.omitted: Omitted = {}
        self.has_new_types = False
        self._left_out = _NEW_TYPES if as_released else ()
        self._chosen = chosen
        self._computed = computed
        self._lists = lists
        self._budget = self._records = 0
        self._with_hints: list[tuple[dict[Any, Any], str]] = []

    def apply(self, values: Sequence[Any]) -> list[Any]:
        copies = list(values)
        for index, value in enumerate(values):
            if type(value) not in _SCALARS:
                self._budget = _MAX_PARTS
                with suppress(Exception):  # it is cyclic, or the user's class raises
                    copies[index] = self._copy(value)
        for holder, key in self._with_hints if self.omitted else ():
            holder[key] = [kept for hint in holder[key] for kept in self._adjusted(hint)]
            # The earlier value had no hints, and so no such key either.
            if not holder[key]:
                del holder[key]
        return copies

    def _copy(self, value: Any) -> Any:
        if type(value) in _SCALARS:
            return value
        if type(value) in self._left_out:
            self.has_new_types = True
            return 0.0  # which no hash includes
        is_collection = isinstance(value, COLLECTION_TYPES)
        inner: Any = value if is_collection else fields_of_record(value)
        if inner is None or (size := len(inner)) > self._budget:
            return value
        self._budget -= size
        if not is_collection:
            return self._copy_fields(inner, type(value))
        if hasattr(value, "_field_defaults"):  # a named tuple can only lose its last items
            kept = self._copy_fields(value._asdict(), type(value))
            if tuple(kept) == value._fields[: len(kept)]:
                return tuple(kept.values())
        elif self._lists and type(value) is list:
            return list(self._copy_fields(dict(enumerate(value)), dict).values())
        kind = next((x for x in (list, tuple) if isinstance(value, x)), frozenset)
        return kind(map(self._copy, value))

    def _copy_fields(self, fields: Mapping[Any, Any], cls: Any) -> dict[Any, Any]:
        names = frozenset(fields)
        copy = {} if cls is dict else _Fields()
        tables = _encoded_defaults(_classes.get(names, ())) if cls is dict else [_defaults_of(cls)]
        # The number tells apart calls that leave out the same field of different records.
        self._records += 1
        number = self._records
        for name, value in fields.items():
            is_chosen = tables and (self._chosen is None or (names, name) in self._chosen)
            if is_chosen and self._has_default(name, value, tables):
                self.omitted.setdefault((names, name), []).append((number, value))
            else:
                kept = value if type(value) in _SCALARS else self._copy(value)
                copy[name if type(name) is str else self._copy(name)] = kept
                if name in _HINT_KEYS and type(value) is list and value:
                    self._with_hints.append((copy, name))
        return copy

    def _has_default(self, name: Any, value: Any, tables: Sequence[Mapping[Any, Any]]) -> bool:
        """Whether a field has its default in any of the classes that the record may be of."""
        for table in tables:
            if name not in table:
                continue
            default = table[name]
            if default is _COMPUTED:
                if self._computed:
                    return True
            # The types are compared too, because 1, 1.0 and True are equal but hash differently
            # here.
            elif type(value) is type(default) and (value == default) is True:  # not an array
                return True
        return False

    def _adjusted(self, hint: Any) -> list[Any]:
        """A type hint lists the fields of a model that were not set, and so the new ones too."""
        match hint:
            case [str(text), *path] if text.startswith(UNSET_FIELDS):
                unset = set(text.removeprefix(UNSET_FIELDS).split(","))
                unset -= {name for _, name in self.omitted}
                return [[UNSET_FIELDS + ",".join(sorted(unset)), *path]] if unset else []
        return [hint]


@functools.lru_cache(maxsize=1_024)
def _declared_fields(cls: Any) -> Mapping[str, Any]:
    if issubclass(cls, msgspec.Struct):
        return {field.name: field for field in msgspec.structs.fields(cls)}
    if dataclasses.is_dataclass(cls):
        return {field.name: field for field in dataclasses.fields(cls)}
    if hasattr(cls, "_field_defaults"):
        return {x: _Declared(cls._field_defaults.get(x, msgspec.NODEFAULT)) for x in cls._fields}
    if attributes := getattr(cls, "__attrs_attrs__", ()):
        nothing = sys.modules["attr"].NOTHING  # an enum member, which would be encoded as 1
        given = {
            x.name: msgspec.NODEFAULT if x.default is nothing else x.default for x in attributes
        }
        return {name: _Declared(x, getattr(x, "factory", None)) for name, x in given.items()}
    return cls.model_fields if pydantic_models.is_model_class(cls) else {}


def encoded_names(cls: Any) -> dict[str, Any]:
    """Return the key or index in a payload of each field of a record; nothing for another class."""
    config = getattr(cls, "__struct_config__", None)
    if issubclass(cls, tuple) or (config and config.array_like):
        first = 1 if config and config.tag_field else 0
        return {name: index for index, name in enumerate(_declared_fields(cls), first)}
    return {name: getattr(x, "encode_name", name) for name, x in _declared_fields(cls).items()}


@functools.lru_cache(maxsize=1_024)
def _defaults_of(cls: Any) -> dict[str, Any]:
    """A required field has its library's marker as the default, which equals no value."""
    defaults = {}
    for name, field in _declared_fields(cls).items():
        if callable(factory := field.default_factory):
            is_empty = factory in (dict, *COLLECTION_TYPES)
            defaults[name] = factory() if is_empty else _COMPUTED
        else:
            defaults[name] = field.default
    return defaults


@functools.lru_cache(maxsize=1_024)
def _encoded_defaults(classes: tuple[Any, ...]) -> list[dict[Any, Any]]:
    tables: list[dict[Any, Any]] = [{} for _ in classes]
    for cls, table in zip(classes, tables, strict=True):
        names = encoded_names(cls)
        for name, default in _defaults_of(cls).items():
            with suppress(Altered):  # the field is required, or its default cannot be sent
                table[names[name]] = default if default is _COMPUTED else to_plain(default)[0]
    return tables
