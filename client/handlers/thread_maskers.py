"""Passes a job's masker to the threads that work for it, which do not inherit its context."""

import functools
import threading
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

from timeball.client.definitions.sensitive import Masker
from timeball.client.handlers.context import CURRENT

_MASKERS: WeakKeyDictionary[threading.Thread, Masker] = WeakKeyDictionary()


def current_masker() -> Masker | None:
    """Return the masker of the job that this code works for; None if it has no secrets."""
    if (context := CURRENT.get(None)) is not None:
        return context.masker()
    return _MASKERS.get(threading.current_thread()) if _MASKERS else None


def pass_masker_to(thread: threading.Thread) -> None:
    """Give a thread the current masker for its whole life, which may outlast the job."""
    if (masker := current_masker()) is not None:
        _MASKERS[thread] = masker


def with_masker(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that has the current masker in whichever thread of a pool runs it."""
    masker = current_masker()
    return function if masker is None else functools.partial(_run, masker, function)


def _run(masker: Masker, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    thread = threading.current_thread()
    _MASKERS[thread] = masker
    try:
        return function(*args, **kwargs)
    finally:
        _MASKERS.pop(thread, None)
