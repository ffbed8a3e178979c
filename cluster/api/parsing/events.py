"""Parses the filter and the start position of an event stream."""

from __future__ import annotations

import msgspec

from timeball.client.errors import InvalidRequest
from timeball.client.messages import MAX_INDEX, OLDEST
from timeball.cluster.api.encoding.event_names import REMOVALS, STATES, TYPES
from timeball.cluster.api.query import parse_job_filter, parse_queue_filter
from timeball.cluster.event_log import Position, behind
from timeball.cluster.state.model.events import EventKind, RawEvent

_RESOURCES = ("execution", "job")
STATE_WORDS = tuple(STATES.values())
_TYPES_MEANT: dict[str, frozenset[int]] = {
    **{noun: frozenset(one for one in TYPES if TYPES[one].startswith(noun)) for noun in _RESOURCES},
    **{name: frozenset({happened}) for happened, name in TYPES.items()},
}
TYPE_WORDS = tuple(_TYPES_MEANT)
"""What a query may ask for."""
_STATES_MEANT: dict[str, frozenset[int]] = {
    name: frozenset({state}) for state, name in STATES.items()
}


class EventFilter(msgspec.Struct, frozen=True):
    """Which events are wanted: those to which all applies; None: whichever."""

    queue: str | None = None
    job: int | None = None
    types: frozenset[int] | None = None
    states: frozenset[int] | None = None
    """Events of jobs lead to none."""

    def admits(self, happening: RawEvent) -> bool:
        """Whether an event is wanted."""
        what, state, queue, job, *_ = happening
        return (
            (self.queue is None or queue == self.queue)
            and (self.job is None or job == self.job)
            and (self.types is None or what in self.types)
            and (
                self.states is None
                or (what < EventKind.JOB_CREATED and what not in REMOVALS and state in self.states)
            )
        )


def parse_event_filter(parameters: dict[str, str]) -> EventFilter:
    """The filter that a query asks for; raises InvalidRequest naming the parameter."""
    return EventFilter(
        parse_queue_filter(parameters),
        parse_job_filter(parameters),
        _parse_names(parameters, "type", _TYPES_MEANT),
        _parse_names(parameters, "state", _STATES_MEANT),
    )


def _parse_names(
    parameters: dict[str, str], name: str, known: dict[str, frozenset[int]]
) -> frozenset[int] | None:
    """What a list of words, separated by commas, means together."""
    text = parameters.get(name)
    if text is None:
        return None
    words = text.split(",")
    for word in words:
        if word not in known:
            expected = ", ".join(known)
            raise InvalidRequest.at(name, f"expected some of {expected}; got {word[:50]!r}")
    return frozenset().union(*(known[word] for word in words))


def parse_position(text: str, field: str) -> Position | None:
    """The place that a text names; None for the oldest that is kept. Raises InvalidRequest."""
    if text == OLDEST:
        return None
    index, dash, place = text.partition("-")
    if _is_number(index, 16) and int(index) <= MAX_INDEX and (not dash or _is_number(place, 9)):
        return Position(int(index), int(place) + 1) if dash else behind(int(index))
    raise InvalidRequest.at(
        field, f"expected a position of the log, an event's id or {OLDEST!r}, got {text[:50]!r}"
    )


def _is_number(text: str, digits: int) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= digits
