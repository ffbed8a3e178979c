"""Keeps the `ZoneInfo` of the datetimes within a value, which travel with only their UTC offset.

The zones are stored beside the value, where neither its other readers nor its hashes see them.
They are listed by offset: one zone for all datetimes with that offset, or else one for each, in
their order. An empty name stands for a datetime without a `ZoneInfo`.

    {"+0100": ["Europe/Berlin"], "+0000": ["", "Europe/London"]}

A `time` with a `ZoneInfo` has no offset, so it is listed under "".
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, time
from typing import Any
from zoneinfo import ZoneInfo

import msgspec

from timeball.client.runtime.containers import COLLECTION_TYPES, DICT_TYPES, SET_TYPES
from timeball.client.values import codecs
from timeball.client.values.annotations import field_names
from timeball.client.values.rewriting import set_field

Zones = Mapping[str, Sequence[str]]

ZONES_HINT = "zones:"
"""Begins a type hint with zones as JSON. Release 0.25 refuses it, so no payload has it."""
_WITHOUT_TIMES = frozenset({str, int, float, bool, bytes, type(None)})

type _Coded = tuple[Any, codecs.Codec, Any, list[datetime | time]]
"""An object with a codec of the application, that codec, what it encodes, and the times in that."""


class UnknownZone(ValueError):
    """This machine lacks a zone that the sender has."""


def zones_in(value: Any) -> dict[str, list[str]]:
    """Return the zones within a value that can be sent; nothing if it has no `ZoneInfo`."""
    zones = {}
    for offset, moments in _by_offset(value, []).items():
        names = list(map(_zone_of, moments))
        if any(names):
            zones[offset] = names[:1] if len(set(names)) == 1 else names
    return zones


def zone_hints(zones: Zones, *path: str | int) -> list[list[str | int]]:
    """Return the type hint, if any is needed, that gives the value at a path these zones."""
    return [[ZONES_HINT + msgspec.json.encode(zones).decode(), *path]] if zones else []


def with_zones(value: Any, zones: Zones) -> Any:
    """Give a decoded value the zones that `zones_in` has found, in place. Raises ValueError."""
    if not zones:
        return value
    replacements: dict[int, Any] = {}
    coded: list[_Coded] = []
    found = _by_offset(value, coded)  # both keep alive what a codec creates, so no id is reused
    for offset, moments in found.items():
        names = list(zones.get(offset, ()))
        if len(names) == 1:
            names *= len(moments)
        # Another number means that the value was edited, or is read as another type.
        if len(names) == len(moments):
            for moment, name in zip(moments, names, strict=True):
                if name and not _zone_of(moment):
                    replacements[id(moment)] = _in_zone(moment, name)
    if not replacements:
        return value
    # Only its codec may create an object that has one: it may be a shared instance.
    for original, codec, encoded, moments in coded:
        if any(id(moment) in replacements for moment in moments):
            replacements[id(original)] = codec.decode(_replace(encoded, replacements))
    return _replace(value, replacements)


def _replace(value: Any, by_id: dict[int, Any]) -> Any:
    """No record is copied, because it may hold a lock or a client beside its fields."""
    if id(value) in by_id or type(value) in _WITHOUT_TIMES or codecs.find(type(value)):
        return by_id.get(id(value), value)
    if isinstance(value, COLLECTION_TYPES):
        return getattr(value, "_make", type(value))(_replace(each, by_id) for each in value)
    if isinstance(value, DICT_TYPES):
        items = {_replace(key, by_id): _replace(each, by_id) for key, each in value.items()}
        if isinstance(value, frozendict):
            return frozendict(items)
        value.clear()
        value.update(items)
    for name, part in _fields_of(value).items():
        if (replaced := _replace(part, by_id)) is not part:
            set_field(value, name, replaced)
    return value


def _in_zone(moment: datetime | time, name: str) -> datetime | time:
    try:
        zone = ZoneInfo(name)
    except LookupError, ValueError, OSError:
        raise UnknownZone(f"the time zone {name!r} is unknown here; upgrade tzdata") from None
    # Not `astimezone`, which would move a time that the clocks skip.
    for fold in (0, 1):
        zoned = moment.replace(tzinfo=zone, fold=fold)
        if zoned.utcoffset() == moment.utcoffset():
            return zoned
    return moment  # it was edited, or the zone's rules have changed


def _zone_of(moment: datetime | time) -> str:
    return (moment.tzinfo.key or "") if isinstance(moment.tzinfo, ZoneInfo) else ""


def _by_offset(value: Any, coded: list[_Coded]) -> dict[str, list[datetime | time]]:
    moments: list[datetime | time] = []
    _collect((value,), moments, coded)
    found: dict[str, list[datetime | time]] = {}
    for moment in moments:
        if moment.tzinfo is not None or isinstance(moment, time):
            found.setdefault(f"{moment:%z}", []).append(moment)
    return found


def _collect(values: Iterable[Any], moments: list[datetime | time], coded: list[_Coded]) -> None:
    """Add the datetimes and times within the values. Most calls pay for this, so JSON is first."""
    for value in values:
        kind = type(value)
        if kind in _WITHOUT_TIMES:
            continue
        if kind is list:
            _collect(value, moments, coded)
        elif kind is dict:
            _collect((*value, *value.values()), moments, coded)
        elif isinstance(value, datetime | time):
            moments.append(value)
        elif isinstance(value, SET_TYPES):
            start = len(moments)
            _collect(value, moments, coded)
            moments[start:] = sorted(moments[start:], key=str)  # the same order in each process
        elif (codec := codecs.find(kind)) is None:
            _collect(_parts_of(value), moments, coded)
        elif codec.app:
            start = len(moments)
            encoded = codec.encode(value)
            _collect((encoded,), moments, coded)
            coded.append((value, codec, encoded, moments[start:]))  # inner objects come first


def _parts_of(value: Any) -> Iterable[Any]:
    if isinstance(value, DICT_TYPES):
        return (*value, *value.values())
    return value if isinstance(value, COLLECTION_TYPES) else _fields_of(value).values()


def _fields_of(value: Any) -> dict[str, Any]:
    # A private field that does not travel, such as a cache, may refer back to the record.
    return {x: getattr(value, x, None) for x in field_names(type(value)) or () if x[0] != "_"}
