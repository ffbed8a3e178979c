"""Garbage collector settings for a node."""

from __future__ import annotations

import gc

YOUNG_OBJECTS, YOUNG_TO_MIDDLE, MIDDLE_TO_OLD = 10_000, 50, 100_000
"""The thresholds of the three generations."""


def configure_gc() -> None:
    """Keep full collections from stalling the event loop.

    A full collection visits every container, which takes tens of milliseconds on a large state.
    Objects created at start-up live forever, so they are frozen. Records are not tracked by the
    collector, so most tracked objects are short-lived. The two young generations cost microseconds
    and are collected as usual; the oldest is practically never collected.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS, YOUNG_TO_MIDDLE, MIDDLE_TO_OLD)
