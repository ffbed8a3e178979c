"""Tunes glibc and the garbage collector for workers and nodes, which share no other package."""

import gc
import os
from collections.abc import Iterator
from contextlib import contextmanager

from timeball._system import c_library

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_MANY_OBJECTS = 10_000
_USER_SETTINGS = {"MALLOC_MMAP_THRESHOLD_", "MALLOC_TRIM_THRESHOLD_", "GLIBC_TUNABLES"}


@contextmanager
def gc_paused() -> Iterator[None]:
    """Speed up many imports. They leave little garbage, but start many collections."""
    if not gc.isenabled():  # by the program, or by another thread that will enable it again
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        _skip_young_collections()
        gc.enable()


@contextmanager
def present_objects_frozen() -> Iterator[None]:
    """Keep full collections short, by leaving out what exists now: modules, classes, settings.

    Visiting those stops a worker for 50 ms, and longer in a large application.
    """
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()  # an exit finalizes no frozen cycle, which may hold a file's buffer


def _skip_young_collections() -> None:
    """Move a mass of new objects to the oldest generation, without visiting each of them twice."""
    is_mass = gc.get_count()[0] > _MANY_OBJECTS
    if is_mass and gc.get_freeze_count() == 0:  # what the program has frozen must stay so
        # `unfreeze` puts all frozen objects into the oldest generation.
        gc.freeze()
        gc.unfreeze()


def is_malloc_configured() -> bool:
    """Return whether the environment has settings for the allocator."""
    return not _USER_SETTINGS.isdisjoint(os.environ)


def return_large_blocks(min_bytes: int) -> None:
    """Return blocks of this size to the system as soon as they are freed.

    By default glibc raises that size to the largest block so far, up to 32 MiB. Each thread then
    keeps several copies of a large value.
    """
    # Setting one threshold stops glibc from adjusting either, so both are set.
    c_library.set_malloc_option(_M_MMAP_THRESHOLD, min_bytes)
    c_library.set_malloc_option(
        _M_TRIM_THRESHOLD, 2 * min_bytes
    )  # the ratio that glibc itself uses


def use_one_arena() -> None:
    """Keep each new thread from reserving 64 MiB of address space."""
    # Reserved space counts against a limit such as `ulimit -v`. A node calls this only under one.
    c_library.set_malloc_option(_M_ARENA_MAX, 1)
