"""Keeps the `ZoneInfo` of the datetimes within a value, which travel with only their UTC offset.

The zones are stored beside the value, where neither its other readers nor its hashes see them.
They are listed by offset: one zone for all datetimes with that offset, or else one for each, in
their order. An empty name stands for a datetime without a `ZoneInfo`.

    {"+0100": ["Europe/Berlin"], "+0000": ["", "Europe/London"]}

A `time` with a `ZoneInfo` has no offset, so it is listed under "".
"""

import copy
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, time
from typing import Any
from zoneinfo import ZoneInfo

import msgspec

from timeball.client.runtime.containers import DICT_TYPES, SEQUENCE_TYPES, SET_TYPES
from timeball.client.values import codecs
from timeball.client.values.annotations import field_names

Zones = Mapping[str, Sequence[str]]

ZONES_HINT = "zones:"
"""Begins a type hint with zones as JSON. Release 0.25 refuses it, so no payload has it."""
_WITHOUT_TIMES = frozenset({str, int, float, bool, bytes, type(None)})


class UnknownZone(ValueError):
    """This machine lacks a zone that the sender has."""


def zones_in(value: Any) -> dict[str, list[str]]:
    """Return the zones within a value that can be sent; nothing if it has no `ZoneInfo`."""
    zones = {}
    for offset, moments in _by_offset(value).items():
        names = list(map(_zone_of, moments))
        if any(names):
            zones[offset] = names[:1] if len(set(names)) == 1 else names
    return zones


def zone_hints(zones: Zones, *path: str | int) -> list[list[str | int]]:
    """Return the type hint, if any is needed, that gives the value at a path these zones."""
    return [[ZONES_HINT + msgspec.json.encode(zones).decode(), *path]] if zones else []


def with_zones(value: Any, zones: Zones) -> Any:
    """Return a decoded value with the zones that `zones_in` has found. Raises ValueError."""
    if not zones:
        return value
    replacements: dict[int, Any] = {}
    found = _by_offset(value)  # it keeps alive what a codec has created, so that no id is reused
    for offset, moments in found.items():
        names = list(zones.get(offset, ()))
        if len(names) == 1:
            names *= len(moments)
        # Another number means that the value was edited, or is read as another type.
        if len(names) == len(moments):
            for moment, name in zip(moments, names, strict=True):
                if name and not _zone_of(moment):
                    replacements[id(moment)] = _in_zone(moment, name)
    # `deepcopy` takes what its memo has for an id as the copy, at any depth.
    return copy.deepcopy(value, replacements) if replacements else value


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


def _by_offset(value: Any) -> dict[str, list[datetime | time]]:
    moments: list[datetime | time] = []
    _collect((value,), moments)
    found: dict[str, list[datetime | time]] = {}
    for moment in moments:
        if moment.tzinfo is not None or isinstance(moment, time):
            found.setdefault(f"{moment:%z}", []).append(moment)
    return found


def _collect(values: Iterable[Any], moments: list[datetime | time]) -> None:
    """Add the datetimes and times within the values. Most calls pay for this, so JSON is first."""
    for value in values:
        kind = type(value)
        if kind in _WITHOUT_TIMES:
            continue
        if kind is list:
            _collect(value, moments)
        elif kind is dict:
            _collect((*value, *value.values()), moments)
        elif isinstance(value, datetime | time):
            moments.append(value)
        elif isinstance(value, SET_TYPES):
            start = len(moments)
            _collect(value, moments)
            moments[start:] = sorted(moments[start:], key=str)  # the same order in each process
        else:
            _collect(_parts_of(value), moments)


def _parts_of(value: Any) -> Iterable[Any]:
    if isinstance(value, DICT_TYPES):
        return (*value, *value.values())
    if isinstance(value, SEQUENCE_TYPES):
        return value
    if (codec := codecs.find(type(value))) is not None:
        return [codec.encode(value)] if codec.app else ()
    # A private field that does not travel, such as a cache, may refer back to the record.
    return [getattr(value, name, None) for name in field_names(type(value)) or () if name[0] != "_"]
