"""Draws annotations, with values for `enqueue` and JSON that another language might send."""

import dataclasses
import enum
import functools
import re
import types
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from ipaddress import IPv6Address
from pathlib import Path
from random import Random
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, ReadOnly, TypedDict, Union
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import numpy as np
import pydantic
from msgspec import Meta
from pydantic import Field

from timeball.client.values.rewriting import alternatives


class Drawn(NamedTuple):
    """An annotation. `value` and `written` return ones that are valid, or nearly so."""

    kind: Any
    value: Callable[[], Any]
    written: Callable[[], Any]
    text: str
    paths: Sequence[str] = ("",)


Color = enum.Enum("Color", {"RED": "red", "BLUE": "blue"})
Level = enum.IntEnum("Level", {"LOW": 1, "HIGH": 2})
Access = enum.Flag("Access", {"READ": 1, "WRITE": 4})
Mode = enum.IntFlag("Mode", {"A": 1, "B": 2})

ID = UUID("a8098c1a-f86e-41da-bd1a-00112444be1e")
NOON = datetime(2030, 1, 31, 12)
INTEGERS = [0, 1, 6, -3, 300, 2**53 + 1], [0, 6, 6.0, 1.9, -3, 300, "6", 2**53 + 1, 1e30]
FLOATS = [0.5, 3.0, 3, 0.3, -1.25], [3, 3.0, 0.5, 0.3, -1, "0.5", 1e300, 2**24 + 1]
WORDS = ["", "ab", "José", "ab\n", "٣", " Ab ", "aaaa", "a/b", "हिंदी"]
TEXTS = WORDS, WORDS
BOOLEANS = [True, False, 1], [True, False, "false", 0, 2]
BYTES = [b"", b"ab", b"abc", b"\xff\xfe"], ["YWI=", "YWI", "YWJj", "YWJ=", "!!", "//4=", "__4="]
DATETIMES = (
    [NOON, NOON.replace(tzinfo=UTC), NOON.replace(microsecond=500, tzinfo=timezone.max)],
    [
        *(f"2030-01-31T12:00:00{end}" for end in ("", ".000Z", "+00:00", ".5+0200", "z")),
        *("2030-01-31 12:00:00", "2030-01-31T12:00", "2030-02-30T12:00:00", "tomorrow"),
    ],
)
DATES = [NOON.date(), date(1, 1, 1)], ["2030-01-31", "2030-1-31", "0000-01-01", "2010-01-01"]
TIMES = [time(12), time(12, 0, 0, 5, UTC)], ["12:00:00", "12:00", "12:00:00.0+00:00", "noon"]
DURATIONS = (
    [timedelta(seconds=each) for each in (1.5, -5, 90, 0, 400 * 86_400)],
    ["PT1.5S", "-PT5S", "PT1M30S", "PT90S", "pt2h", "P1W", "P1Y", "P", 90],
)
DECIMALS = [Decimal("1.50"), Decimal("1E+3"), 5], ["1.50", "+1.5", "1e3", "1,50", "1.234", 5, 0.1]
UUIDS = [ID, UUID(int=1)], [str(ID).upper(), ID.hex, ID.urn, str(UUID(int=1)), "nobody"]
URLS = ["https://example.com/?a[]=1", "HTTP://Example.com", "http://bücher.example/a b"]
EMAILS = ["josé@example.com", "ann@bücher.de", "Ann@EXAMPLE.com", "ann@localhost", "ann"]
PATTERNS = [r"^\w+$", r"^a{,3}$", r"\A\d\Z", r"(?i)^ ?AB", r"^[^\W\d]*$", r"^[a-z]+$", r"(?<!a)b"]

KEYS = [
    (int, *INTEGERS),
    (str, *TEXTS),
    (UUID, *UUIDS),
    (date, *DATES),
    (Color, list(Color), ["red", "RED", "blue"]),
    (Level, list(Level), [1, 2.0, 3, "LOW"]),
    (Literal["s", "m"], ["s", "m"], ["s", "m", "l"]),
    (pydantic.PositiveInt, *INTEGERS),
    (Annotated[str, Field(pattern=r"^\w+$")], *TEXTS),
]
HASHABLE = [*KEYS, (float, *FLOATS), (timedelta, *DURATIONS), (bool, *BOOLEANS)]
COMMON = [
    *HASHABLE,
    (bytes, *BYTES),
    (datetime, *DATETIMES),
    (time, *TIMES),
    (Decimal, *DECIMALS),
    (Access, [Access(0), Access(1), Access(5)], [0, 5, 2, -1, 4.0]),
    (Mode, [Mode(3), Mode(8)], [3, 8, -1]),
    (Literal[1, "a", None], [1, "a", None], [1, 1.0, True, "a", None]),
    (Path, [Path("a/b")], ["a//b/", "./a", ""]),
    (ZoneInfo, [ZoneInfo("Europe/Paris")], ["Europe/Paris", "Europe", "Mars/Base"]),
    (Any, [1, "a", {"a": [1.0]}], [1, "a", {"a": [1.0]}]),
    (IPv6Address, [IPv6Address("::1")], ["0:0::1", "::A", "::g"]),
    (pydantic.HttpUrl, list(map(pydantic.HttpUrl, URLS)), [*URLS, "ftp://example.com", "a"]),
    (pydantic.EmailStr, EMAILS, EMAILS),
    (pydantic.AwareDatetime, *DATETIMES),
    (pydantic.UUID4, *UUIDS),
    (Annotated[date, Field(gt=date(2020, 1, 1))], *DATES),
    (Annotated[timedelta, Field(ge=timedelta(0))], *DURATIONS),
    (Annotated[Decimal, Field(gt=Decimal("0.1"), decimal_places=2)], *DECIMALS),
    (Annotated[float, Field(multiple_of=0.1, lt=100)], *FLOATS),
    (Annotated[int | None, Field(le=6)], *INTEGERS),
    (Annotated[str, Field(pattern=re.compile("^ ?ab", re.IGNORECASE))], *TEXTS),
    (pydantic.constr(strip_whitespace=True, to_lower=True, max_length=2), *TEXTS),
]
OUTSIDE_MODELS = [
    *((Annotated[str, Meta(pattern=each)], *TEXTS) for each in PATTERNS),
    (Annotated[int, Meta(ge=0, multiple_of=3)], *INTEGERS),
    (Annotated[float, Meta(gt=0, multiple_of=0.1)], *FLOATS),
    (Annotated[bytes, Meta(max_length=2)], *BYTES),
    (Annotated[datetime, Meta(tz=False)], *DATETIMES),
    (Annotated[time, Meta(tz=True)], *TIMES),
    (np.int64, [np.int64(6), 7, 2.0], INTEGERS[1]),
    (np.uint8, [np.uint8(255)], INTEGERS[1]),
    (np.bool_, [np.True_, False], BOOLEANS[1]),
    (np.float32, [np.float32(0.3), 3], FLOATS[1]),
    (np.float64, [np.float64(0.3), 3], FLOATS[1]),
    (np.timedelta64, [np.timedelta64(90, "s"), np.timedelta64(1, "ns")], DURATIONS[1]),
    (np.datetime64, [np.datetime64(NOON), np.datetime64("2030-01-31")], DATETIMES[1]),
    (np.ndarray, [np.eye(2), np.array(["a"])], [[[1], [2, 3]], [1, "a"], [None], {"shape": []}]),
]
MISSING = sentinel("MISSING")
WRONG = [None, True, 7, 1.5, "x", {}, [[], 1]]


class Types:
    """Draws from one source of randomness. `in_model` leaves out what Pydantic does not know."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self._classes = 0

    def draw(self, depth: int, in_model: bool = False) -> Drawn:
        if depth == 0 or self.random.random() < 0.25:
            return self._single(COMMON if in_model else COMMON + OUTSIDE_MODELS)
        ways = [self._list, self._set, self._tuple, self._dict, self._union, self._optional]
        return self.random.choice([*ways, *[self._record] * 4])(depth - 1, in_model)

    def _single(self, table) -> Drawn:
        choice = self.random.choice
        kind, values, written = choice(table)
        return Drawn(
            kind,
            lambda: choice(values),
            lambda: choice(WRONG if self.random.random() < 0.1 else written),
            re.sub(r"typing\.|annotation=NoneType, required=True, ", "", repr(kind)),
        )

    def _some(self, make):
        return [make() for _ in range(self.random.choice([0, 1, 1, 2, 3]))]

    def _collection(self, kind, cls, item: Drawn) -> Drawn:
        text = f"{cls.__name__}[{item.text}]"
        return Drawn(
            kind, lambda: cls(self._some(item.value)), lambda: self._some(item.written), text
        )

    def _list(self, depth, in_model) -> Drawn:
        if self.random.random() < 0.1:
            item = self.draw(depth, in_model=True)
            return self._collection(deque[item.kind], deque, item)
        item = self.draw(depth, in_model)
        limit = self.random.choice([Field] if in_model else [Field, Meta])(max_length=2)
        lists = [list[item.kind], Sequence[item.kind], Annotated[list[item.kind], limit]]
        kinds = [(tuple[item.kind, ...], tuple), *((each, list) for each in lists)]
        return self._collection(*self.random.choice(kinds), item)

    def _set(self, *_) -> Drawn:
        item, cls = self._single(HASHABLE), self.random.choice([set, frozenset])
        return self._collection(cls[item.kind], cls, item)

    def _tuple(self, depth, in_model) -> Drawn:
        one, other = self.draw(depth, in_model), self._single(KEYS)
        return Drawn(
            tuple[one.kind, other.kind],
            lambda: (one.value(), other.value()),
            lambda: [one.written(), other.written(), 0][: self.random.choice([1, 2, 2, 2, 2, 3])],
            f"tuple[{one.text}, {other.text}]",
        )

    def _dict(self, depth, in_model) -> Drawn:
        key, item = self._single(KEYS), self.draw(depth, in_model)
        origin = self.random.choice([dict, Mapping, frozendict])
        cls = dict if origin is Mapping else origin
        return Drawn(
            origin[key.kind, item.kind],
            lambda: cls({each: item.value() for each in self._some(key.value)}),
            lambda: {str(each): item.written() for each in self._some(key.written)},
            f"{cls.__name__}[{key.text}, {item.text}]",
        )

    def _union(self, depth, in_model, other=None) -> Drawn:
        both = self.draw(depth, in_model), other or self.draw(depth, in_model)
        if any(x in alternatives(both[1].kind) for x in alternatives(both[0].kind)):
            return both[0]  # msgspec would merge the constraints of two members of one class
        return Drawn(
            Union[both[0].kind, both[1].kind],  # noqa: UP007 (not every annotation has `|`)
            lambda: self.random.choice(both).value(),
            lambda: self.random.choice(both).written(),
            f"({both[0].text} | {both[1].text})",
        )

    def _optional(self, depth, in_model) -> Drawn:
        if not in_model and self.random.random() < 0.3:
            written = functools.partial(self.random.choice, [{"$sentinel": "MISSING"}, "MISSING"])
            return self._union(depth, in_model, Drawn(MISSING, lambda: MISSING, written, "MISSING"))
        return self._union(depth, in_model, Drawn(None, lambda: None, lambda: None, "None"))

    def _record(self, depth, in_model) -> Drawn:
        styles = ["dataclass", "model", "model", "aliased model", "typed dict", "named tuple"]
        style = self.random.choice(
            styles + ([] if in_model else ["struct", "row", "attrs", "open dict"])
        )
        in_model = in_model or "model" in style
        first, second = self.draw(depth, in_model), self._single(HASHABLE)
        self._classes += 1
        default = self._valid(second)
        cls = _record_class(style, f"größe{self._classes}", first.kind, second.kind, default)

        def fields(make):
            given = [("one", first), ("the_other", second)][: self.random.choice([1, 2])]
            return {name: make(each) for name, each in given}

        def written():
            given = fields(lambda each: each.written())
            if style in ("named tuple", "row"):
                return list(given.values())
            if "the_other" in given and self.random.random() < 0.5:
                given["theOther"] = given.pop("the_other")  # its other name, or an unknown field
            return given | ({"type": "t"} if style == "struct" else {})

        text = f"{style}({first.text}, {second.text} = {default!r})"
        paths = ["", ".the_other", *(f".one{path}" for path in first.paths)]
        return Drawn(cls, lambda: cls(**fields(lambda each: each.value())), written, text, paths)

    def _valid(self, drawn: Drawn) -> Any:
        while True:
            try:
                return _adapter(drawn.kind).validate_python(drawn.value())
            except ValueError:
                continue


_adapter = functools.cache(pydantic.TypeAdapter)


def _record_class(style: str, name: str, first: Any, second: Any, default: Any) -> Any:
    fields = [("one", first), ("the_other", second, default)]
    if style == "dataclass":
        # Without slots, a decoded instance lacks its defaults, which a constructed one sends.
        return dataclasses.make_dataclass(name, fields, slots=True)
    if style == "struct":
        return msgspec.defstruct(name, fields, rename="camel", tag="t", omit_defaults=True)
    if style == "row":
        return msgspec.defstruct(name, fields, array_like=True)
    if style == "typed dict":
        return TypedDict(name, {"one": first, "the_other": NotRequired[second]})
    if style == "open dict":
        return TypedDict(name, {"one": ReadOnly[first]}, extra_items=second)
    body = {"__annotations__": {"one": first, "the_other": second}, "the_other": default}
    body["__module__"] = __name__
    if style == "named tuple":
        return types.new_class(name, (NamedTuple,), exec_body=lambda names: names.update(body))
    if style == "attrs":
        return attrs.define(type(name, (), body))
    if style == "aliased model":
        body["the_other"] = Field(default, alias="theOther")
        body["model_config"] = {"validate_by_name": True, "extra": "forbid"}
    return type(name, (pydantic.BaseModel,), body)
