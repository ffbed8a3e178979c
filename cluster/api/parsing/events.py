"""Parses the filter and the start position of an event stream."""

from __future__ import annotations

import msgspec

from timeball.client.errors import InvalidRequest
from timeball.client.messages import MAX_INDEX, OLDEST
from timeball.cluster.api.encoding.event_names import REMOVALS, STATES, TYPES
from timeball.cluster.api.query import parse_job_filter, parse_queue_filter, parse_task_filter
from timeball.cluster.event_log import Position, behind
from timeball.cluster.state.model.events import EventKind, RawEvent

_RESOURCES = ("execution", "job", "admin", "workflow")
STATE_WORDS = tuple(STATES.values())
_TYPES_MEANT: dict[str, frozenset[int]] = {
    **{noun: frozenset(one for one in TYPES if TYPES[one].startswith(noun)) for noun in _RESOURCES},
    **{name: frozenset({kind}) for kind, name in TYPES.items()},
}
TYPE_WORDS = tuple(_TYPES_MEANT)
"""The values that the `type` parameter accepts."""
_STATES_MEANT: dict[str, frozenset[int]] = {
    name: frozenset({state}) for state, name in STATES.items()
}


class EventFilter(msgspec.Struct, frozen=True):
    """A filter on events. All conditions must match; None matches anything."""

    queue: str | None = None
    job: int | None = None
    types: frozenset[int] | None = None
    states: frozenset[int] | None = None
    """Job events have no state and never match this."""
    task: str | None = None
    """Not checked by `admits`, because the task is not part of a raw event."""

    def admits(self, happening: RawEvent) -> bool:
        """Return whether an event matches."""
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
    """Parse the filter in a query. Raises InvalidRequest, naming the parameter."""
    return EventFilter(
        parse_queue_filter(parameters),
        parse_job_filter(parameters),
        _parse_names(parameters, "type", _TYPES_MEANT),
        _parse_names(parameters, "state", _STATES_MEANT),
        parse_task_filter(parameters),
    )


def _parse_names(
    parameters: dict[str, str], name: str, known: dict[str, frozenset[int]]
) -> frozenset[int] | None:
    """Parse a comma-separated list of names into the union of their values."""
    text = parameters.get(name)
    if text is None:
        return None
    words = text.split(",")
    for word in words:
        if word not in known:
            expected = ", ".join(known)
            raise InvalidRequest.at(name, f"expected one or more of {expected}; got {word[:50]!r}")
    return frozenset().union(*(known[word] for word in words))


def parse_position(text: str, field: str) -> Position | None:
    """Parse a stream position; None for the oldest retained event. Raises InvalidRequest."""
    if text == OLDEST:
        return None
    index, dash, place = text.partition("-")
    if _is_number(index, 16) and int(index) <= MAX_INDEX and (not dash or _is_number(place, 9)):
        return Position(int(index), int(place) + 1) if dash else behind(int(index))
    raise InvalidRequest.at(
        field, f"expected a log index, an event id or {OLDEST!r}, got {text[:50]!r}"
    )


def _is_number(text: str, digits: int) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= digits
