"""The schema of an annotation. Each part is described as the library that decodes it reads it."""

import dataclasses
import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePath, PureWindowsPath
from types import NoneType
from typing import (
    Annotated,
    Any,
    Final,
    NamedTuple,
    NotRequired,
    Protocol,
    Required,
    get_args,
    get_origin,
)
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
from msgspec import NODEFAULT

from timeball.client.values import codecs, numpy_values, pydantic_models
from timeball.client.values.annotations import (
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
from timeball.client.values.plain import SENTINEL_KEY
from timeball.client.values.schemas.keyword import (
    EMPTY_FACTORIES,
    KEYWORD,
    Schema,
    enum_schema,
    with_facts,
)

# JSON Schema's formats differ from Python's parsers in both directions. So the schema names the
# parser, and the node runs it for a call by name.
_PARSED: dict[Any, tuple[str, Schema]] = {
    datetime: ("datetime", {"format": "date-time"}),
    date: ("date", {}),
    time: ("time", {"format": "time"}),
    timedelta: ("timedelta", {}),
    UUID: ("uuid", {}),
    Decimal: ("decimal", {"type": ["string", "number"]}),
    **{each: ("bytes", {}) for each in (bytes, bytearray, memoryview)},
}
"""The types that travel as strings, each with its parser and what msgspec's schema lacks."""
_CONSTRAINTS = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length", "tz")
_BOUNDS = re.compile("min|max|exclusive|multipleOf|pattern$|description|title|examples")
_HASHABLE = {"type": ["string", "number", "boolean", "null"]}
_ARRAY = with_facts({"type": ["array", "object"]}, type="ndarray")


class Annotation(Protocol):
    """What a schema needs of a `ValueType`."""

    loaded: list[Any]

    def is_dumped(self, part: Any) -> bool:
        """Return whether Pydantic encodes this part of the annotation."""

    def encode_part(self, part: Any, value: Any) -> Any:
        """Return a value of this part of the annotation as it travels."""


class TypeSchemas:
    """Describes one annotation. The names of its `definitions` begin with `prefix`."""

    def __init__(self, kind: Annotation, prefix: str, definitions: dict[str, Schema]) -> None:
        self._kind = kind
        self._prefix = prefix
        self._definitions = definitions
        self._known: list[tuple[Any, Schema]] = []

    def describe(self, kind: Any) -> Schema:
        """A type that cannot be described accepts any value, which the worker then checks."""
        for other, schema in self._known:
            if other == kind:
                return dict(schema)
        try:
            return dict(self._describe(expand(kind), kind))
        except Exception:  # noqa: BLE001 (annotations may run the user's code)
            return {}

    def _describe(self, kind: Any, written: Any) -> Schema:
        cls = get_origin(kind) or kind
        if (codec := codecs.find(kind)) is not None:
            # Only the application's `decode` knows the valid forms, and a node never runs its code.
            return {"description": cls.__name__} if codec.app else _ARRAY
        if pydantic_models.is_model_class(kind) or kind in self._kind.loaded:
            return self._by_pydantic(written)
        is_recursive = is_alias(written) and written in parts(kind)
        is_enum = isinstance(cls, type) and issubclass(cls, Enum)
        if not (is_recursive or is_enum or fields_of(kind) is not None):
            return self._inline(kind)
        name = self._free_name(written.__name__)
        self._known.append((written, reference := {"$ref": f"#/$defs/{name}"}))
        self._definitions[name] = {}  # first, because a type may contain itself
        self._definitions[name] = {"title": written.__name__} | self._inline(kind)
        return reference

    def _free_name(self, title: str) -> str:
        """A reference is a URI, so the name is ASCII."""
        name = re.sub(r"[^\w.]", "_", f"{self._prefix}.{title}".rstrip("."), flags=re.ASCII)
        while any(f"{other}.".startswith(f"{name}.") for other in self._definitions):
            name += "_"
        return name

    def _by_pydantic(self, kind: Any) -> Schema:
        prefix = self._free_name("")
        schema = _pydantic_schema(
            kind, f"#/$defs/{prefix}.{{model}}", self._kind.is_dumped(expand(kind))
        )
        for title, definition in schema.pop("$defs", {}).items():
            self._definitions[f"{prefix}.{title}"] = definition
        self._known.append((kind, schema))
        return schema

    def _inline(self, kind: Any) -> Schema:
        cls = get_origin(kind) or kind
        args = get_args(kind)
        if cls is Annotated:
            return self._annotated(kind)
        if cls in (Required, NotRequired, Final):
            return self.describe(args[0])
        if len(choices := members(kind)) > 1:
            # As in `Decoders`, a list goes before a set.
            choices.sort(key=lambda each: (get_origin(each) or each) in SETS)
            schemas = [self.describe(each) for each in choices if each is not msgspec.UnsetType]
            return {"anyOf": schemas}
        if (fields := fields_of(kind)) is not None:
            return self._record(cls, fields, extra_items_of(kind))
        if cls is tuple and (kind == tuple[()] or (args and args[-1] is not ...)):
            return _positions([self.describe(each) for each in args], len(args))
        if cls in SETS:
            # Without a type, an item that is a list or a dict could not be put into the set.
            items = self.describe(args[0]) if args and args[0] is not Any else _HASHABLE
            return {"type": "array", "items": items, "uniqueItems": True}
        if cls in (*LISTS, tuple):
            return {"type": "array", "items": self.describe(args[0] if args else Any)}
        if cls in MAPPINGS:
            keys, values = map(self.describe, args or (Any, Any))
            schema = {"type": "object", "additionalProperties": values}
            return with_facts(schema, keys=keys != {"type": "string"} and keys)
        return _single_value(kind)

    def _annotated(self, kind: Any) -> Schema:
        base, *metadata = get_args(kind)
        is_checked = pydantic_models.has_constraints(kind)
        if is_checked and len(members(base)) > 1:
            choices = [x if x is NoneType else Annotated[(x, *metadata)] for x in members(base)]
            return {"anyOf": [self.describe(each) for each in choices]}
        schema = self.describe(base)
        bare = get_origin(expand(base)) or expand(base)
        if bare is Annotated:  # behind an alias
            return self.describe(Annotated[(expand(base), *metadata)])
        for meta in (each for each in metadata if isinstance(each, msgspec.Meta)):
            given = {x: getattr(meta, x) for x in _CONSTRAINTS if getattr(meta, x) is not None}
            schema |= _bounds(msgspec.json.schema(Annotated[bare if given else Any, meta]))
            schema |= meta.extra_json_schema or {}
            if given and (bare in _PARSED or bare in (str, int, float)):
                facts = schema.get(KEYWORD, {})
                given = facts.get("constraints", {}) | given
                schema = with_facts(
                    schema, type=facts.get("type", bare.__name__), constraints=given
                )
        if is_checked:
            with suppress(TypeError):  # a type that Pydantic does not know
                schema = _checked(schema, bare, _pydantic_schema(Annotated[(bare, *metadata)]))
        return schema

    def _record(self, cls: Any, types: dict[str, Any], extra: Any) -> Schema:
        properties: dict[str, Schema] = {}
        config = getattr(cls, "__struct_config__", None)
        if config and config.tag_field:
            properties[config.tag_field] = {"enum": [config.tag]}
        required = list(properties)
        fields = list(_fields(cls, types))
        for field in fields:
            kind = types[field.attribute]
            properties[field.name] = self.describe(kind) | _default(field, kind, self._kind)
            if field.default is NODEFAULT and field.factory is NODEFAULT:
                required.append(field.name)
        if issubclass(cls, tuple) or (config and config.array_like):
            places = {each.attribute: list(properties).index(each.name) for each in fields}
            schema = _positions(list(properties.values()), len(required))
            # msgspec ignores the further items of such a struct, so the node must accept them.
            if config and not config.forbid_unknown_fields:
                del schema["maxItems"]
            return with_facts(schema, attributes=places)
        schema = {"type": "object", "properties": properties, "required": required}
        # Decoding would drop any others.
        schema["additionalProperties"] = False if extra is None else self.describe(extra)
        if cls.__doc__ and not cls.__doc__.startswith(f"{cls.__name__}("):  # else it has defaults
            schema["description"] = " ".join(cls.__doc__.split())
        if config and config.omit_defaults:
            omitted = [x.name for x in fields if x.factory in (NODEFAULT, list, set, dict)]
            schema = with_facts(schema, omitted=omitted)
        renamed = {each.attribute: each.name for each in fields if each.attribute != each.name}
        return with_facts(schema, attributes=renamed)


class _Field(NamedTuple):
    attribute: str
    name: str
    default: Any = NODEFAULT
    factory: Any = NODEFAULT


def _fields(cls: Any, types: dict[str, Any]) -> Iterator[_Field]:
    if issubclass(cls, msgspec.Struct):
        for one in msgspec.structs.fields(cls):
            yield _Field(one.name, one.encode_name, one.default, one.default_factory)
    elif issubclass(cls, tuple):
        defaults = cls._field_defaults
        yield from (_Field(name, name, defaults.get(name, NODEFAULT)) for name in types)
    elif is_typed_dict(cls):
        required = required_keys(cls)
        yield from (_Field(x, x, NODEFAULT if x in required else msgspec.UNSET) for x in types)
    elif dataclasses.is_dataclass(cls):
        for field in dataclasses.fields(cls):
            given = (field.default, field.default_factory)
            known = [NODEFAULT if each is dataclasses.MISSING else each for each in given]
            yield _Field(field.name, field.name, *known)
    else:
        from attr import NOTHING

        for each in cls.__attrs_attrs__:
            factory = getattr(each.default, "factory", NODEFAULT)
            has_default = each.default is not NOTHING and factory is NODEFAULT
            yield _Field(each.name, each.name, each.default if has_default else NODEFAULT, factory)


def _default(field: _Field, kind: Any, whole: Annotation) -> Schema:
    if dataclasses.is_dataclass(field.factory) or pydantic_models.is_model_class(field.factory):
        return {"default": {}}  # the node adds the defaults of its fields
    # A node derives keys and the debounce from defaults. Any other factory may vary, or have
    # effects.
    default = field.factory() if field.factory in EMPTY_FACTORIES else field.default
    if isinstance(default, sentinel) and default not in members(kind):
        return {}  # it could not be decoded
    with suppress(ValueError, TypeError):  # it cannot travel
        if default is not NODEFAULT and default is not msgspec.UNSET:
            return {"default": whole.encode_part(kind, default)}
    return {}


def _positions(items: list[Schema], required: int) -> Schema:
    schema = {"type": "array", "minItems": required, "maxItems": len(items)}
    return schema | {"prefixItems": items} if items else schema


def _pydantic_schema(kind: Any, ref_template: str = "{model}", is_dumped: bool = True) -> Schema:
    from timeball.client.values.schemas.of_pydantic import PydanticSchemas, SentByMsgspec

    return pydantic_models.json_schema(
        kind, ref_template, PydanticSchemas if is_dumped else SentByMsgspec
    )


def _bounds(schema: Schema) -> Schema:
    return {name: each for name, each in schema.items() if _BOUNDS.match(name)}


def _checked(schema: Schema, cls: Any, by_pydantic: Schema) -> Schema:
    """Add the constraints that Pydantic checks after msgspec has decoded a value."""
    facts = by_pydantic.get(KEYWORD, {})
    own = schema.get(KEYWORD, {})
    # The validator may change the value before the bounds apply, and a node cannot run it.
    if facts.get("has_validator"):
        return schema
    if cls not in _PARSED:
        schema = schema | _bounds(by_pydantic)
    if "core" not in facts or "$ref" in schema:
        return schema
    constraints = own.get("constraints", {}) | facts.get("constraints", {})
    parser = own.get("type", cls.__name__)
    return with_facts(schema, type=parser, core=facts["core"], constraints=constraints)


def _single_value(kind: Any) -> Schema:
    cls = get_origin(kind) or kind
    if cls in _PARSED:
        parser, more = _PARSED[cls]
        return with_facts(msgspec.json.schema(cls) | more, type=parser)
    if isinstance(kind, sentinel):
        return {"type": "object", "const": {SENTINEL_KEY: kind.__name__}}
    if numpy_values.is_scalar_class(cls):
        return _numpy_scalar(cls)
    if isinstance(cls, type) and issubclass(cls, Enum):
        listed = with_facts({"enum": [x.value for x in cls]}, names=[x.name for x in cls])
        return enum_schema(cls, listed)
    if cls is ZoneInfo:
        return with_facts({"type": "string"}, type="zoneinfo")
    if isinstance(cls, type) and issubclass(cls, PurePath | str):
        is_posix = not issubclass(cls, PureWindowsPath | str)
        return with_facts({"type": "string"}, type=is_posix and "path")
    return msgspec.json.schema(kind)


def _numpy_scalar(cls: Any) -> Schema:
    import numpy as np

    encoded = with_facts({"type": "object"}, type="ndarray", constraints={"shape": []})
    if cls is np.generic:
        return {"anyOf": [{"type": ["string", "number", "boolean"]}, encoded]}
    if cls is np.number:
        return {"anyOf": [{"type": "integer"}, {"type": "number"}, encoded]}
    dtype = np.dtype(numpy_values.concrete_class(cls))
    if dtype.kind in "iu":
        bounds = {"minimum": int(np.iinfo(dtype).min), "maximum": int(np.iinfo(dtype).max)}
        return {"type": ["integer", "boolean"], **bounds}
    if dtype.kind == "b":
        return {"type": ["boolean", "integer"], "minimum": 0, "maximum": 1}
    if dtype.char in "efd":
        return with_facts({"type": ["number", "boolean"]}, type=dtype.char != "d" and dtype.name)
    if simple := {"U": str, "S": bytes}.get(dtype.char):
        return _single_value(simple)
    naive = with_facts(_single_value(datetime), constraints={"tz": False})
    times = {"M": [_single_value(date), naive], "m": [_single_value(timedelta)]}
    return {"anyOf": [*times.get(dtype.kind, [{"type": "number"}]), encoded]}
