"""Explains why a document does not fit a type: the field at fault, and what is allowed there.

msgspec reports where validation failed. The explanation is built from the type itself, so that
it can list the allowed values and never shows a regular expression. `decode_text` reads the text
of a document as editors and shells save it.
"""

from __future__ import annotations

import codecs
import dataclasses
import functools
import json
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

import msgspec
from msgspec import UNSET, inspect

from timeball.client.messages.base import NAME_RULE, QUEUE_NAME, clip
from timeball.client.messages.schedules import INTERVAL_OPTIONS

MAX_FIELD = 200
MAX_DETAIL = 500
_MAX_SHOWN = 60
_MAX_DEPTH = 70
_TOO_DEEP = "the value contains itself, or is nested too deep"

# A `ValidationError` has only its text, so these patterns depend on msgspec's wording.
_PLACE = re.compile(r" - at (?P<key>`key` in )?`\$(?P<path>.*)`\Z", re.DOTALL)
_STEP = re.compile(r"\.(?P<name>[^.\[]+)|\[(?P<index>\d+|\.\.\.)\]")
_NAMED = re.compile(
    r"Object (?P<fault>contains unknown|missing required) field `(?P<name>.*)`", re.DOTALL
)
_MISMATCH = re.compile(r"Expected `|Invalid ")
_OUT_OF_RANGE = re.compile(r"(Number|Integer value|Timestamp|Duration).* range")
_GOT = re.compile(r"got `(?P<type>[\w.]+)`")

_WIRE_TYPES = {
    "str": "a string",
    "int": "an integer",
    "float": "a number",
    "bool": "a boolean",
    "array": "an array",
    "object": "an object",
    "ext": "a MessagePack extension",
}
_SIMPLE: dict[type[inspect.Type], str] = {
    inspect.NoneType: "null",
    inspect.BoolType: "true or false",
    inspect.BytesType: "bytes",
    inspect.ByteArrayType: "bytes",
    inspect.MemoryViewType: "bytes",
    inspect.DateType: "a date",
    inspect.TimeDeltaType: "a duration",
    inspect.UUIDType: "a UUID",
    inspect.DecimalType: "a decimal number",
}
_RECORDS = (inspect.StructType, inspect.DataclassType, inspect.TypedDictType)
_NOT_UTF16 = "it has a UTF-16 byte order mark but is not UTF-16 text; save the file as UTF-8"

M = TypeVar("M", bound=msgspec.Struct)


def validated(message: M, subject: str) -> M:
    """Check a message as a node would. Raises ValueError, naming `subject`."""
    # msgspec checks types and bounds only when it decodes or converts, and never in a constructor.
    document = msgspec.to_builtins(message, enc_hook=repr)
    try:
        return msgspec.convert(document, type(message))
    except msgspec.ValidationError as error:
        field, detail = explain(error, type(message), document)
        # A `DeclaredQueue` nests under `limits` what the user has written as plain keywords.
        raise ValueError(f"{subject}: {field.removeprefix('limits.')}: {detail}") from None


def explain(error: msgspec.ValidationError, kind: Any, document: Any = UNSET) -> tuple[str, str]:
    """Return the field at fault, such as ``jobs[3].priority``, and what is wrong with it.

    `kind` is the type that was expected. `document` is the input without types, if available.
    The field is empty when the whole document is wrong.
    """
    text = str(error)
    place = _PLACE.search(text)
    path = place["path"] if place else ""
    detail = text[: place.start()] if place else text
    types, value = _follow(_type_info(kind), document, path)
    if named := _NAMED.fullmatch(detail):
        name = named["name"]
        path = f"{path}.{name}"
        if named["fault"] == "contains unknown":
            detail = _unknown_field(name, types)
        else:
            detail = f"required field is missing; expected {_describe(_members(types, name))}"
    elif place and place["key"]:
        keys = [each.key_type for each in types if isinstance(each, inspect.DictType)]
        detail = f"each key must be {_describe(_alternatives(keys)) if keys else 'a string'}"
    elif detail.startswith("Expected a hashable"):
        detail = "the items of a set must be hashable once decoded; annotate their type"
    elif _MISMATCH.match(detail):
        unit = " (in milliseconds)" if path.endswith("_ms") and isinstance(value, str) else ""
        detail = f"expected {_describe(types)}{unit}{_got(value, detail)}"
    elif _OUT_OF_RANGE.match(detail):
        detail = "the value is out of range: numbers have at most 64 bits, years four digits"
    return path.removeprefix(".")[:MAX_FIELD], clip(detail, MAX_DETAIL)


def explain_json(data: bytes) -> str:
    """Say where and why a text is not JSON."""
    try:
        text = data.decode()
        # msgspec has already refused the text. The standard parser can name the line and the
        # column.
        json.loads(text, parse_constant=_refuse_constant)
    except UnicodeDecodeError as error:
        return f"not valid UTF-8 at byte {error.start}; encode it as UTF-8"
    except json.JSONDecodeError as error:
        rest = text[error.pos : error.pos + 20]
        if not rest.strip():
            return "not valid JSON: it ends too early"
        hint = _json_hint(text[: error.pos].rstrip(), rest)
        return f"not valid JSON at line {error.lineno}, column {error.colno}, near {rest!r}{hint}"
    except ArithmeticError as error:
        return f"{error} is not a number; use null or a string"
    except (ValueError, RecursionError):
        return "not valid JSON: a number is too long, or it is nested too deep"
    # The standard parser accepts these two, and msgspec does not.
    return "not valid JSON: it has an unpaired surrogate escape, or a number that is out of range"


def _json_hint(before: str, rest: str) -> str:
    if re.match(r",\s*[]}]", rest) or (before.endswith(",") and rest[0] in "]}"):
        return "; remove the trailing comma"
    if rest[0] in "/#`":
        return "; JSON has no comments or code fences"
    if re.match("True|False|None", rest):
        return "; write true, false and null in lower case"
    return "; strings and keys need double quotes" if re.match("['A-Za-z]", rest) else ""


def explain_encoding(value: Any, encode: Callable[[Any], bytes]) -> tuple[str, str]:
    """Return the innermost part of a value that `encode` refuses, and why."""
    path = ""
    for _ in range(_MAX_DEPTH):
        for step, part in _parts(value):
            if not _encodes(part, encode):
                path = path + step
                value = part
                break
        else:  # all its parts can be encoded, so the fault is in this value itself
            break
    else:  # there is no innermost part, so only the outermost field is named
        return path.split(".")[1][:MAX_FIELD] if "." in path else "", _TOO_DEEP
    if isinstance(value, str):
        detail = "a string contains a lone surrogate, which is not valid Unicode; send bytes"
    elif type(value) is int:
        detail = "an integer does not fit in 64 bits; send it as a string"
    else:
        detail = (
            f"a value of type {type(value).__qualname__} cannot be encoded; use built-in types, "
            "dataclasses or msgspec structs, or teach Timeball the class with app.codec"
        )
    return path.removeprefix(".")[:MAX_FIELD], detail


def _parts(value: Any) -> list[tuple[str, Any]]:
    if isinstance(value, msgspec.Struct):
        value = msgspec.structs.asdict(value)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, dict):
        fields = [(f".{key}", item) for key, item in value.items() if item is not UNSET]
        return [("", key) for key in value] + fields
    if isinstance(value, list | tuple | set | frozenset):
        return [(f"[{index}]", item) for index, item in enumerate(value)]
    return []


def _encodes(value: Any, encode: Callable[[Any], bytes]) -> bool:
    try:
        encode(value)
    except (TypeError, ValueError, OverflowError, RecursionError):
        return False
    return True


def _refuse_constant(name: str) -> None:
    # The standard parser accepts NaN and Infinity. This is no ValueError, which `explain_json`
    # would report as another fault.
    raise ArithmeticError(name)


def one_of(choices: Iterable[str]) -> str:
    """Join alternatives: ``a, b or c``."""
    *others, last = dict.fromkeys(choices)
    return f"{', '.join(others)} or {last}" if others else last


def suggestion(name: str, known: Iterable[str]) -> str:
    """Return `` (did you mean 'x'?)`` if `name` is close to a known name, else nothing."""
    folded = {each.lower(): each for each in known}
    import difflib  # slow to import

    close = difflib.get_close_matches(name[:_MAX_SHOWN].lower(), folded, n=1)
    return f" (did you mean {folded[close[0]]!r}?)" if close else ""


@functools.lru_cache(maxsize=256)
def _type_info(kind: Any) -> inspect.Type:
    return inspect.type_info(kind)


def _follow(root: inspect.Type, value: Any, path: str) -> tuple[list[inspect.Type], Any]:
    """Return the types that are allowed at a path, and the value there (UNSET if unknown)."""
    types = _narrow(_alternatives([root]), value)
    for found in _STEP.finditer(path):
        name, index = found.group("name", "index")
        step = name or (int(index) if index.isdigit() else None)
        try:
            value = value[step]
        except (TypeError, LookupError):
            value = UNSET
        types = _narrow(_members(types, step), value)
    return types, value


def _alternatives(types: Iterable[inspect.Type]) -> list[inspect.Type]:
    """Flatten unions and drop metadata."""
    flat: list[inspect.Type] = []
    for each in types:
        if isinstance(each, inspect.UnionType):
            flat += _alternatives(each.types)
        elif isinstance(each, inspect.Metadata):
            flat += _alternatives([each.type])
        else:
            flat.append(each)
    return flat


def _narrow(types: list[inspect.Type], value: Any) -> list[inspect.Type]:
    """Keep only the member of a tagged union that the value names, if it names one."""
    if isinstance(value, dict):
        for each in types:
            tagged = isinstance(each, inspect.StructType) and each.tag_field is not None
            if tagged and value.get(each.tag_field) == each.tag:  # type: ignore[attr-defined]
                return [each]
    return types


def _members(types: list[inspect.Type], step: str | int | None) -> list[inspect.Type]:
    """Return the types of a field, of an item, or (for None) of a map's values."""
    found: list[inspect.Type] = []
    tags = []
    for each in types:
        if isinstance(each, (*_RECORDS, inspect.NamedTupleType)):
            fields = enumerate(each.fields)
            found += [field.type for at, field in fields if step in (at, field.encode_name)]
            if isinstance(each, inspect.StructType) and step and step == each.tag_field:
                tags.append(each.tag)
        elif isinstance(each, inspect.DictType) and step is None:
            found.append(each.value_type)
        elif isinstance(each, inspect.CollectionType) and isinstance(step, int):
            found.append(each.item_type)
        elif isinstance(each, inspect.TupleType) and isinstance(step, int):
            found += each.item_types[step : step + 1]
    if tags:
        found.append(inspect.LiteralType(tuple(tags)))
    return _alternatives(found)


def _unknown_field(name: str, types: list[inspect.Type]) -> str:
    known = [f.encode_name for each in types if isinstance(each, _RECORDS) for f in each.fields]
    if not known:
        return "unknown field; none is allowed here"
    if name in INTERVAL_OPTIONS and "interval_ms" in known and "months" not in known:
        return "only a schedule of type interval has this field, and a union cannot contain one"
    hint = suggestion(name, known)
    nested = _nested_matches(name, types, known)
    if nested and f"{name}_ms" not in known:
        hint = f" (did you mean {one_of(nested)}?)"
    return f"unknown field{hint}; allowed: {', '.join(dict.fromkeys(known))}"


def _nested_matches(name: str, types: list[inspect.Type], known: list[str]) -> list[str]:
    """Return where a name belongs one level down, such as ``'retry.max_attempts'``."""
    found = []
    for outer in known:
        for record in _members(types, outer):
            if not isinstance(record, inspect.StructType):
                continue
            fields = {field.encode_name for field in record.fields}
            if not fields.isdisjoint(known):
                continue  # it describes another thing of the same kind, as a job's `on_end` does
            matches = sorted(fields & {name, f"{name}_ms"})
            if matches:
                found.append(f"'{outer}.{matches[0]}'")
            elif record.tag == name.removeprefix("run_"):  # `cron`, or `run_at` for the type `at`
                found.append(f"{outer!r} of {record.tag_field} {record.tag!r}")
    return found


def _describe(types: Sequence[inspect.Type]) -> str:
    return one_of(_describe_one(each) for each in types) if types else "another value"


def _describe_one(kind: inspect.Type) -> str:
    if isinstance(kind, inspect.IntType | inspect.FloatType):
        return _describe_number(kind)
    if isinstance(kind, inspect.StrType):
        if kind.pattern == QUEUE_NAME:
            return NAME_RULE
        text = "a string" + _size(kind.min_length, kind.max_length, "characters")
        return f"{text} in the required format" if kind.pattern else text
    if isinstance(kind, inspect.LiteralType):
        return one_of(map(repr, kind.values))
    if isinstance(kind, inspect.EnumType):
        return one_of(repr(member.value) for member in kind.cls)
    if isinstance(kind, inspect.CollectionType):
        return "an array" + _size(kind.min_length, kind.max_length, "items")
    if isinstance(kind, inspect.TupleType):
        return f"an array of {len(kind.item_types)} items"
    if isinstance(kind, inspect.NamedTupleType):
        return f"an array of {len(kind.fields)} items"
    if isinstance(kind, inspect.DictType):
        return "an object" + _size(kind.min_length, kind.max_length, "entries")
    if isinstance(kind, inspect.DateTimeType | inspect.TimeType):
        zone = {None: "", True: " with a time zone", False: " without a time zone"}[kind.tz]
        return ("a time of day" if isinstance(kind, inspect.TimeType) else "a datetime") + zone
    if isinstance(kind, inspect.CustomType):
        return f"a {kind.cls.__name__}"
    return "an object" if isinstance(kind, _RECORDS) else _SIMPLE.get(type(kind), "any value")


def _describe_number(kind: inspect.IntType | inspect.FloatType) -> str:
    noun = "an integer" if isinstance(kind, inspect.IntType) else "a number"
    if kind.ge is not None and kind.le is not None and kind.multiple_of is None:
        return f"{noun} from {kind.ge} to {kind.le}"
    bounds = {
        "at least": kind.ge,
        "above": kind.gt,
        "at most": kind.le,
        "below": kind.lt,
        "a multiple of": kind.multiple_of,
    }
    given = [f"{words} {bound}" for words, bound in bounds.items() if bound is not None]
    return f"{noun} that is {' and '.join(given)}" if given else noun


def _size(low: int | None, high: int | None, unit: str) -> str:
    if high is None:
        return f" of {low} or more {unit}" if low else ""
    return f" of {low} to {high} {unit}" if low else f" of at most {high} {unit}"


def _got(value: Any, detail: str) -> str:
    """Describe the rejected value, briefly."""
    if isinstance(value, str):
        short = len(value) <= _MAX_SHOWN
        return f", got {value!r}" if short else f", got {len(value)} characters"
    if isinstance(value, list):
        return f", got an array of {len(value)} items"
    if isinstance(value, float) or (type(value) is int and value.bit_length() <= 128):
        return f", got {value}"
    got = _GOT.search(detail)
    return f", got {_WIRE_TYPES.get(got['type'], got['type'])}" if got else ""


def decode_text(data: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, with or without a byte order mark, or UTF-16 with one.

    Line ends become ``\\n``. Raises ValueError, naming the line, for any other encoding,
    unless `errors` names another error handler for UTF-8.
    """
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    # In UTF-16 every ASCII character has a zero byte, and every file we read has such characters.
    if is_utf16 and len(data) > len(codecs.BOM_UTF16) and b"\0" not in data:
        raise ValueError(_NOT_UTF16)
    try:
        text = data.decode("utf-16") if is_utf16 else data.decode("utf-8", errors)
    except UnicodeDecodeError as error:
        if is_utf16:
            raise ValueError(_NOT_UTF16) from None
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8 text; save the file as UTF-8") from None
    if "\0" in text:
        raise ValueError("it is not UTF-8 text; save the file as UTF-8")
    return text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n")
