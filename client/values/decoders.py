"""Builds the function that converts a value that has travelled to an annotation.

msgspec does that for most annotations, and Pydantic for unions of its models. This module combines
them for the rest: other unions, `Iterable`, recursive aliases, codecs and Pydantic's constraints.
An annotation that this cannot decode is left to Pydantic, which then also encodes its values.
"""

import dataclasses
from collections import abc
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from functools import cache, partial
from importlib.util import find_spec
from types import GenericAlias
from typing import Annotated, Any, Final, NotRequired, Required, Union, get_args, get_origin

import msgspec

from timeball.client.messages import clip
from timeball.client.messages.validation import explain, one_of
from timeball.client.runtime.containers import SEQUENCE_TYPES
from timeball.client.runtime.signatures import signature_of
from timeball.client.values import codecs, pydantic_models
from timeball.client.values.annotations import (
    AS_DICT,
    LISTS,
    MAPPINGS,
    SETS,
    expand,
    extra_items_of,
    fields_of,
    is_alias,
    is_typed_dict,
    members,
    parts,
    required_keys,
)
from timeball.client.values.plain import (
    SENTINEL_KEY,
    add_tags,
    can_decode,
    convert,
    decode_with,
    remove_tags,
    to_builtins,
    with_native_types,
)
from timeball.client.values.rewriting import Altered

Decoder = Callable[[Any], Any]
"""Raises ValueError, which says where the value differs from the annotation."""

_COLLECTIONS: dict[Any, type] = {
    **dict.fromkeys(LISTS, list),
    **dict.fromkeys(SETS, set),
    frozenset: frozenset,
    tuple: tuple,
}
_BOUNDS = ("gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length")
_NOT_DATA = (abc.Callable, abc.Iterator, abc.Generator, type)
"""Pydantic accepts these annotations, but could not serialise their values."""


def needs_only_msgspec(kind: Any) -> bool:
    """Return whether msgspec alone decodes and validates a type. Raises NameError."""
    return _msgspec_decodes(kind) and not any(map(pydantic_models.has_constraints, parts(kind)))


class Decoders:
    """Builds the decoders of one annotation and its parts.

    With `keeps_plain`, a union does not convert a value that one of its members accepts as it is.
    """

    def __init__(self, *, with_pydantic: bool = True, keeps_plain: bool = False) -> None:
        self._with_pydantic = with_pydantic
        self._keeps_plain = keeps_plain
        self.dumpers: list[tuple[Any, pydantic_models.Convert]] = []
        """The parts that only Pydantic can encode, each with the function that does."""
        self.loaded: list[Any] = []
        """The parts that Pydantic decodes, apart from single models."""
        self.choices: dict[str, type] = {}
        """The classes in unions whose members may look alike once they have travelled."""
        self._built: list[tuple[Any, list[Decoder]]] = []

    def build(self, kind: Any) -> Decoder:
        """Return the decoder of a type. Raises TypeError if it has none, or NameError."""
        for other, built in self._built:
            if other is kind or (is_alias(kind) and other == kind):
                # In a recursive type, `built` is still empty here, so it is read only at the call.
                return lambda plain: built[0](plain)
        built = []
        self._built.append((kind, built))  # first, because a type may contain itself
        decode = self._compose(expand(kind), kind)
        if self._keeps_plain and len(members(kind)) > 1 and not needs_only_msgspec(kind):
            decode = partial(_plain_or, members(kind), self._decoders_of_members(kind), decode)
        if self._with_pydantic and _may_have_pydantics_tags(kind):
            decode = partial(_tagged_or, cache(partial(_loader, kind)), decode)
        built.append(decode)
        return decode

    def _decoders_of_members(self, kind: Any) -> list[Decoder]:
        decoders = []
        for each in members(kind):
            with suppress(TypeError):  # Pydantic decodes it only within its union
                decoders.append(self.build(each))
        return decoders

    def _compose(self, kind: Any, written: Any) -> Decoder:
        """`written` is the annotation before `expand`. Only an alias can resolve its own name."""
        if needs_only_msgspec(kind):
            return partial(_convert, kind)
        origin = get_origin(kind) or kind
        args = get_args(kind)
        if (codec := codecs.find(kind)) is not None:
            return partial(decode_with, codec)
        if isinstance(kind, sentinel):
            return partial(_sentinel, kind)
        is_beyond_msgspec = not _msgspec_decodes(kind) or any(
            map(pydantic_models.parses, parts(kind))
        )
        if self._with_pydantic and is_beyond_msgspec and _suits_pydantic(kind):
            if _keeps_pydantics_form(kind) and find_spec("pydantic") is None:
                raise TypeError(f"{_name(kind)} needs Pydantic: pip install pydantic")
            with suppress(TypeError):
                if (load := self._by_pydantic(kind, written)) is not None:
                    self.loaded.append(kind)
                    return load
        if origin is Annotated:
            return self._annotated(kind)
        if origin in (Required, NotRequired, Final):
            return self.build(args[0])
        if len(members(kind)) > 1:
            return self._union(kind)
        if (fields := fields_of(kind)) is not None:
            return self._record(kind, fields)
        if origin is tuple and args and args[-1] is not ...:
            return partial(_tuple, [self.build(each) for each in args])
        if origin in _COLLECTIONS:
            return partial(_collection, _COLLECTIONS[origin], self.build(args[0] if args else Any))
        if origin is frozendict:
            return partial(_frozen, self.build(GenericAlias(dict, args)))
        if origin in MAPPINGS and codecs.find(args[0]):
            return partial(_coded_keys, self.build(args[0]), self.build(args[1]))
        if origin in MAPPINGS and needs_only_msgspec(keys := dict[_bare(args[0]), Any]):  # type: ignore[misc]
            check = pydantic_models.checker(args[0]) if _bare(args[0]) is not args[0] else None
            return partial(_mapping, keys, check, self.build(args[1]))
        raise TypeError(_name(kind))

    def _by_pydantic(self, kind: Any, written: Any) -> Decoder | None:
        if _keeps_pydantics_form(kind):
            return self._dumped_by_pydantic(kind, written)
        try:
            # This trial shows whether the type can travel without Pydantic. If so, msgspec encodes
            # it, and Pydantic at most decodes.
            Decoders(with_pydantic=False).build(kind)
        except TypeError:
            return self._dumped_by_pydantic(kind, written)
        if not any(map(pydantic_models.is_model_class, _outer(kind))):
            return None
        _, load = pydantic_models.converters(kind, add_tags, remove_tags)
        for part in _outer(kind):
            self._note_choices(part)
        return load

    def _dumped_by_pydantic(self, kind: Any, written: Any) -> Decoder:
        dump, load = pydantic_models.converters(written, add_tags, remove_tags)
        self.dumpers.append((kind, dump))
        # Its validators may choose another class, such as a subclass.
        found = [get_origin(part) or part for part in parts(kind, of_models=True)]
        self.choices |= {each.__name__: each for each in found if _is_choice(each)}
        return load

    def _annotated(self, kind: Any) -> Decoder:
        base, *metadata = get_args(kind)
        if pydantic_models.parses(kind):
            raise TypeError(_name(kind))
        limits = [each for each in metadata if isinstance(each, msgspec.Meta)]
        decode = self.build(base)
        if limits:  # those of a container apply to it, not to its items
            limited = Annotated[(get_origin(base) or base, *limits)]  # type: ignore[valid-type]
            # This raises TypeError now for a bound that does not suit the type, and not in a job.
            msgspec.json.Decoder(limited)
            decode = partial(_checked_first, partial(_convert, limited), decode)
        if self._with_pydantic and pydantic_models.has_constraints(kind):
            decode = partial(_checked_after, pydantic_models.checker(kind), decode)
        return decode

    def _union(self, kind: Any) -> Decoder:
        self._note_choices(kind)
        # A set would accept a list and lose its order.
        ordered = sorted(members(kind), key=lambda each: (get_origin(each) or each) in SETS)
        # A dict would accept a sentinel.
        ordered.sort(key=lambda each: not isinstance(each, sentinel))
        return partial(_choose, [(_name(each), self.build(each)) for each in ordered])

    def _note_choices(self, kind: Any) -> None:
        """A part that contains a set cannot be converted again: its order is not reproducible."""
        found = [get_origin(part) or part for part in parts(kind, of_models=True)]
        if len(members(kind)) > 1 and not any(each in SETS for each in found):
            # The sender adds a hint with one of these names if the wrong member would be chosen.
            self.choices |= {each.__name__: each for each in found if _is_choice(each)}

    def _record(self, kind: Any, fields: dict[str, Any]) -> Decoder:
        cls = get_origin(kind) or kind
        if _msgspec_decodes(kind):
            checks = {n: self.build(f) for n, f in fields.items() if not needs_only_msgspec(f)}
            return partial(_checked_after, partial(_check_fields, checks), partial(_convert, kind))
        if issubclass(cls, msgspec.Struct) and cls.__struct_config__.array_like:
            raise TypeError(f"{cls.__qualname__}, a struct with a field that msgspec cannot decode")
        decoders = {name: self.build(each) for name, each in fields.items()}
        if not is_typed_dict(cls):
            return partial(_record, cls, decoders)
        extra = extra_items_of(kind)
        return partial(_typed_dict, required_keys(cls), decoders, extra and self.build(extra))


# --- the decoders ----------------------------------------------------------------------------


def _convert(kind: Any, plain: Any) -> Any:
    try:
        return convert(plain, kind)
    except msgspec.ValidationError as error:
        raise ValueError(": ".join(filter(None, explain(error)))) from None


def _at(place: object, decode: Decoder, plain: Any) -> Any:
    try:
        return decode(plain)
    except ValueError as error:
        raise ValueError(f"{f'[{place}]' if type(place) is int else place}: {error}") from None


def _checked_first(check: Decoder, decode: Decoder, plain: Any) -> Any:
    check(plain)
    return decode(plain)


def _checked_after(check: Decoder, decode: Decoder, plain: Any) -> Any:
    check(value := decode(plain))
    return value


def _check_fields(checks: dict[str, Decoder], record: Any) -> None:
    for name, check in checks.items():
        value = record.get(name, msgspec.UNSET) if type(record) is dict else getattr(record, name)
        if value is not msgspec.UNSET:
            _at(name, check, with_native_types(value))


def _collection(make: Decoder, decode: Decoder, plain: Any) -> Any:
    items = [_at(index, decode, item) for index, item in enumerate(_convert(list, plain))]
    try:
        return make(items)
    except TypeError:
        raise ValueError("the items of a set must be hashable once decoded") from None


def _tuple(decoders: list[Decoder], plain: Any) -> tuple[Any, ...]:
    if len(items := _convert(list, plain)) != len(decoders):
        raise ValueError(f"expected {len(decoders)} items, got {len(items)}")
    return tuple(_at(index, decoders[index], item) for index, item in enumerate(items))


def _mapping(keys: Any, check: Decoder | None, decode: Decoder, plain: Any) -> dict[Any, Any]:
    items = _convert(keys, plain)
    if check is not None:
        for key in items:
            _at(f"key {key!r}", check, key)
    return {key: _at(key, decode, item) for key, item in items.items()}


def _coded_keys(decode_key: Decoder, decode: Decoder, plain: Any) -> dict[Any, Any]:
    items = _convert(dict, plain).items()
    return {_at(f"key {key!r}", decode_key, key): _at(key, decode, item) for key, item in items}


def _loader(kind: Any) -> Decoder | None:
    with suppress(TypeError):
        return pydantic_models.converters(kind, add_tags, remove_tags)[1]
    return None


def _tagged_or(loader: Callable[[], Decoder | None], decode: Decoder, plain: Any) -> Any:
    load = loader() if pydantic_models.has_tags(plain) else None
    return (load or decode)(plain)


def _frozen(decode: Decoder, plain: Any) -> frozendict[Any, Any]:
    return frozendict(decode(plain))


def _sentinel(value: sentinel, plain: Any) -> sentinel:
    if type(plain) is not dict or plain != {SENTINEL_KEY: value.__name__}:
        raise ValueError(f"expected {value.__name__}")
    return value


def _typed_dict(
    required: set[str], decoders: dict[str, Decoder], of_extra: Decoder | None, plain: Any
) -> dict[str, Any]:
    values = {
        name: _at(name, decode, item)
        for name, item in _convert(dict[str, Any], plain).items()
        if (decode := decoders.get(name, of_extra)) is not None
    }
    if missing := required - values.keys():
        raise ValueError(f"{min(missing)}: required field is missing")
    return values


def _record(cls: Any, decoders: dict[str, Decoder], plain: Any) -> Any:
    if issubclass(cls, tuple):
        if len(items := _convert(list, plain)) > len(decoders):
            raise ValueError(f"expected {len(decoders)} items, got {len(items)}")
        plain = dict(zip(decoders, items, strict=False))
    given: Any = _convert(dict[str, Any], plain).items()
    if issubclass(cls, msgspec.Struct):
        names = dict(zip(cls.__struct_encode_fields__, cls.__struct_fields__, strict=True))
        given = [(names.get(name), item) for name, item in given]
    items_by_name = {name: item for name, item in given if name in decoders}
    fields = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ()
    # The constructor takes no field with `init=False`. It is set afterwards, so that a value that
    # `__post_init__` computes is the sender's in each worker and replay.
    later = {
        f.name: items_by_name.pop(f.name) for f in fields if not f.init and f.name in items_by_name
    }
    values = {name: _at(name, decoders[name], item) for name, item in items_by_name.items()}
    try:
        record = cls(**values)
    except TypeError as error:
        raise ValueError(str(error)) from None
    for name, item in later.items():
        if not _has_computed(record, name, item):
            object.__setattr__(record, name, _at(name, decoders[name], item))
    return record


def _has_computed(record: Any, name: str, plain: Any) -> bool:
    """A field that `__post_init__` has set to what was sent stays, whatever its annotation."""
    try:
        return bool(to_builtins(getattr(record, name)) == to_builtins(plain))
    except AttributeError, Altered:
        return False


def _choose(decoders: list[tuple[str, Decoder]], plain: Any) -> Any:
    """Decode as the first member that loses nothing, or else as the first that fits."""
    fitting = []
    faults = []
    for name, decode in decoders:
        try:
            value = decode(plain)
        except ValueError as error:
            faults.append(f"as {name}, {error}")
            continue
        with suppress(Altered):  # only Pydantic can encode it
            if _unordered(to_builtins(value)) == _unordered(to_builtins(plain)):
                return value
        fitting.append(value)
    if not fitting:
        names = one_of(name for name, _ in decoders)
        raise ValueError(f"expected {names} ({clip('; '.join(faults), 300)})")
    return fitting[0]


def _plain_or(kinds: list[Any], of_members: list[Decoder], decode: Decoder, plain: Any) -> Any:
    # The sender did not know this union, so a string stays one even if it looks like a date.
    if type(plain) in kinds:
        return plain
    for each in of_members:
        with suppress(ValueError):
            if is_unchanged(each(plain), plain):
                return plain
    return decode(plain)


def is_unchanged(value: Any, plain: Any) -> bool:
    """Return whether decoding has converted nothing, except for an integer to a float."""
    if type(value) is not type(plain):
        return type(value) is float and type(plain) is int
    if type(plain) is dict:
        return value.keys() == plain.keys() and all(is_unchanged(value[k], plain[k]) for k in plain)
    if type(plain) is list:
        return len(value) == len(plain) and all(map(is_unchanged, value, plain, strict=True))
    return value is plain or bool(value == plain)


def _unordered(plain: Any) -> str:
    """Describe a value without the order of items, which for a set differs between processes."""
    if isinstance(plain, dict):
        return "{" + ",".join(sorted(f"{key!r}:{_unordered(plain[key])}" for key in plain)) + "}"
    if isinstance(plain, SEQUENCE_TYPES):
        return "[" + ",".join(sorted(map(_unordered, plain))) + "]"
    return repr(plain)


# --- what msgspec can decode -----------------------------------------------------------------


def _msgspec_decodes(kind: Any) -> bool:
    if any(is_alias(part) and part in parts(expand(part)) for part in parts(kind)):
        return False  # it would recurse without end
    if (codecs.hidden and _has_hidden_codec(kind)) or any(map(_crashes_msgspec, parts(kind))):
        return False
    if any(map(_recomputes_fields, parts(kind))):
        return False
    if any(map(extra_items_of, parts(kind))):  # it would drop them
        return False
    try:
        msgspec.json.Decoder(kind)
        return not any(map(_is_unsupported, _msgspec_parts(kind)))
    except TypeError, NotImplementedError:
        return False


def _recomputes_fields(kind: Any) -> bool:
    """msgspec calls `__post_init__` last, which would replace a sent field with `init=False`."""
    cls = get_origin(kind) or kind
    if not (dataclasses.is_dataclass(cls) and hasattr(cls, "__post_init__")):
        return False
    fields = dataclasses.fields(cls)
    if not any(field.compare and not field.init for field in fields):
        return False
    return signature_of(cls).parameters.keys() == {x.name for x in fields if x.init}  # type: ignore[arg-type]


def _crashes_msgspec(kind: Any) -> bool:
    """msgspec 0.23 ends the process on a union of a fixed tuple and a type with a bound."""
    choices = members(kind)
    metadata = list[Any]()
    for each in choices:
        if get_origin(each) is Annotated:
            choices.extend(members(get_args(each)[0]))
            metadata += [x for x in get_args(each)[1:] if isinstance(x, msgspec.Meta)]
    has_bound = any(getattr(meta, name) is not None for meta in metadata for name in _BOUNDS)
    return has_bound and any(get_origin(x) is tuple and ... not in get_args(x) for x in choices)


def _has_hidden_codec(kind: Any) -> bool:
    # msgspec decodes such a class itself, as a dataclass for example, and would skip its codec.
    return any(codec and codec.cls in codecs.hidden for codec in map(codecs.find, parts(kind)))


def _suits_pydantic(kind: Any) -> bool:
    """Pydantic would ignore a codec, make an `Iterable` an iterator, and not read a tuple key."""
    if (get_origin(kind) or kind) is abc.Iterable or _has_hidden_codec(kind):
        return False
    keys = [key for x in parts(kind) if get_origin(x) in MAPPINGS for key in get_args(x)[:1]]
    if any((get_origin(key) or key) in _COLLECTIONS for key in keys):
        return False
    return not any((get_origin(part) or part) in _NOT_DATA for part in parts(kind))


def _keeps_pydantics_form(kind: Any) -> bool:
    """Whether release 0.25 has left a type to Pydantic, which writes a part of it differently."""
    classes = [get_origin(part) or part for part in parts(kind)]
    differs = any(each in (bytes, bytearray, timedelta) for each in classes)
    return differs and _was_left_to_pydantic(kind)


def _may_have_pydantics_tags(kind: Any) -> bool:
    """Whether release 0.25 may have stored bytes or an array with a tag, in a part of any type."""
    is_open = any(part in (Any, object, dict, list, tuple) for part in parts(kind))
    return is_open and _was_left_to_pydantic(kind) and _suits_pydantic(kind)


def _was_left_to_pydantic(kind: Any) -> bool:
    return any(
        getattr(get_origin(part) or part, "__readonly_keys__", None)
        or ((get_origin(part) or part) is frozendict and not _msgspec_decodes(part))
        for part in parts(kind)
    )


def _msgspec_parts(kind: Any) -> Iterator[msgspec.inspect.Type]:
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


def _is_unsupported(kind: msgspec.inspect.Type) -> bool:
    """Return whether msgspec accepts a type for which no value could be sent."""
    types = msgspec.inspect
    if isinstance(kind, types.CustomType):
        return not can_decode(kind.cls)
    composite = (types.CollectionType, types.TupleType, types.NamedTupleType, types.NoneType)
    composite_key = (*composite, types.StructType, types.DataclassType, types.BoolType)
    return isinstance(kind, types.RawType | types.ExtType) or (
        isinstance(kind, types.DictType | types.FrozenDictType)
        and isinstance(kind.key_type, composite_key)
    )


def has_other_keys(kind: Any) -> bool:
    """Return whether a type contains a dict whose keys are not strings."""
    keys = [get_args(part)[:1] for part in parts(kind) if get_origin(part) in MAPPINGS]
    return any(key and expand(key[0]) not in (str, Any) for key in keys)


def _outer(kind: Any) -> Iterator[Any]:
    """Yield a type and those within it, but not the fields of records."""
    found = [kind]
    for part in found:
        yield part
        inner = [expand(part), *get_args(part)[: 1 if get_origin(part) is Annotated else None]]
        found.extend(each for each in inner if each not in found)


def _is_choice(cls: Any) -> bool:
    containers = (*_COLLECTIONS, *AS_DICT, Annotated, Union)
    return isinstance(cls, type) and cls not in containers and not is_typed_dict(cls)


def _bare(kind: Any) -> Any:
    return get_args(kind)[0] if pydantic_models.has_constraints(kind) else kind


def _name(kind: Any) -> str:
    if get_origin(kind) is Annotated:
        return _name(get_args(kind)[0])
    return kind.__qualname__ if isinstance(kind, type) else str(kind).replace("typing.", "")
