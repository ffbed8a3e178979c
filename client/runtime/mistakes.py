"""Warns of a call that works, but is probably not what its author meant."""

import functools
import inspect
import logging
import sys
import warnings

from timeball.client.runtime.mistakes_in_tests import running_test
from timeball.client.runtime.running import EXECUTION

_LIBRARIES = ("timeball.", "django.tasks.", "django_tasks.")
_MAX_REMEMBERED = 1_000

_warned: dict[tuple[str, int, str], object] = {}
"""For a file, line and kind of mistake, the list of warning filters that has seen it.

Python's own record is lost whenever any library uses `catch_warnings`. Each test has a new list,
and so is warned again.
"""


class UsageWarning(UserWarning, RuntimeWarning):
    """A call is valid, but probably a mistake. It is issued once for each line of your code.

    To fail tests on it, give pytest `-W error::timeball.client.UsageWarning`.
    """


def report_to_test(text: str) -> None:
    """In a pytest fixture, also issue a mistake that is otherwise only logged. Never raises."""
    if (test := running_test()) is not None:
        try:
            warn_of_mistake(text)
        except UsageWarning as error:
            # The caller may be a worker, which would swallow it. The fixture raises it at its end.
            test.error = test.error or error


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
        try:
            warnings.warn(text, category, stacklevel=level)
        except UsageWarning as error:
            test = running_test()
            if test is not None and test.has_workers and EXECUTION.get(None) is not None:
                test.error = error
            raise
        if len(_warned) >= _MAX_REMEMBERED:
            _warned.clear()
        # This is skipped if a filter has raised the warning, so that each such call fails.
        _warned[mistake] = warnings.filters


def caller_level() -> int:
    """Return the `stacklevel` of the nearest frame outside Timeball and `django.tasks`."""
    frame = inspect.currentframe()
    level = 0
    while frame and frame.f_back and frame.f_globals.get("__name__", "").startswith(_LIBRARIES):
        frame = frame.f_back
        level = level + 1
    return level


def is_called_by_user() -> bool:
    """Return whether code outside Timeball has directly called the function that asks."""
    caller = sys._getframe(1).f_back
    return caller is None or not caller.f_globals.get("__name__", "").startswith(_LIBRARIES)


@functools.cache
def warn_of_repeated_put() -> None:
    """Warn once in a process: it may put all its schedules at each start, and mean this result."""
    logging.getLogger("timeball.client").warning(
        "put_schedule has repeated a schedule that has ended, so nothing runs. To begin another "
        "round, call delete_schedule first, or give the schedule a new `start`"
    )
