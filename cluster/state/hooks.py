"""What a feature declares to the state machine: its rules, snapshot sections and repair of time.

There are no hooks for leasing, finishing or retention. Those make direct calls, because they are
compiled, and because their order is part of the log's meaning.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from timeball.cluster.state.store import Store

type Rule = Callable[[Store, Any], object]
"""Applies one operation and returns its result. It never raises."""
type Rules = Mapping[type, Rule]


@dataclass(frozen=True)
class Section:
    """One kind of record in a snapshot."""

    number: int
    """It is stored, so it is never reused. Sections are written and loaded in this order."""
    # A release that supports only a lower level must still be able to load the snapshot.
    level: int
    """The feature level that introduced it. Below that level it must have no records."""
    record_type: Any
    # A snapshot is written in steps, between which further entries are applied.
    records: Callable[[Store], Iterable[object]]
    """Returns the records. Entries that are applied later must not change what it has returned."""
    load: Callable[[Store, Any], str | None]
    """Adds one record, or returns why it is invalid."""


@dataclass(frozen=True)
class Feature:
    """All that the state machine knows of a feature. Its data and their size are in `Store`."""

    rules: Rules = field(default_factory=dict)
    # A wrapper cannot import the table of rules, because `machine` builds that from the features.
    wrappers: Mapping[type, Callable[[Rules, Store, Any], object]] = field(default_factory=dict)
    """The rules of operations that contain another operation. They get all rules first."""
    sections: tuple[Section, ...] = ()
    # `repair-time` calls this after a wrong clock. A time that stayed in the future would delay
    # whatever counts from it, and some sections refuse to load one.
    rewind: Callable[[Store, int], None] | None = None
    """Sets its stored log times back to `Store.log_time_ms`. It gets the log time from before."""
    # It runs on every node as part of an entry, and many times, so it must be safe to repeat.
    on_start: Callable[[Store], None] | None = None
    """Called when a new leader has started, and when the feature level has risen."""
