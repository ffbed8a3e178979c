"""Warns of a call that works, but is probably not what its author meant."""

from __future__ import annotations

import inspect
import sys
import warnings

_LIBRARIES = ("timeball.", "django.tasks.", "django_tasks.")
_MAX_REMEMBERED = 1_000

_warned: dict[tuple[str, int, str], object] = {}
"""For a file, line and kind of mistake, the list of warning filters that has seen it.

Python's own record is lost whenever any library uses `catch_warnings`. Each test has a new list,
and so is warned again.
"""


class UsageWarning(UserWarning, RuntimeWarning):
    """A call is valid, but probably a mistake. It is issued once for each line of your code.

    To fail tests on it, give pytest `-W error::timeball.UsageWarning`.
    """


def warn_of_mistake(
    text: str, *, kind: str = "", category: type[UsageWarning] = UsageWarning
) -> None:
    """Warn once, at the user's line. A filter may raise the warning, so call this before acting.

    Args:
        text: What the call does, and what to write instead.
        kind: Names the mistake, if its text differs from call to call.
        category: The class of the warning.
    """
    level = caller_level()
    caller = sys._getframe(level - 1)
    mistake = caller.f_code.co_filename, caller.f_lineno, kind or text
    if _warned.get(mistake) is not warnings.filters:
        warnings.warn(text, category, stacklevel=level)
        if len(_warned) >= _MAX_REMEMBERED:
            _warned.clear()
        _warned[mistake] = warnings.filters


def caller_level() -> int:
    """Return the `stacklevel` of the nearest frame outside Timeball and `django.tasks`."""
    frame, level = inspect.currentframe(), 0
    while frame and frame.f_back and frame.f_globals.get("__name__", "").startswith(_LIBRARIES):
        frame, level = frame.f_back, level + 1
    return level
