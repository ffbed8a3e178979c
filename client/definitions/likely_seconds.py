"""Warns of a number that means milliseconds, but was probably meant as seconds."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, TypeVar, cast

from timeball.client.definitions.times import ScheduleWarning
from timeball.client.runtime.mistakes import is_called_by_user, warn_of_mistake
from timeball.client.runtime.running import EXECUTION

F = TypeVar("F", bound=Callable[..., None])

_ROUND_SECONDS = frozenset({60, 120, 180, 300, 600, 900, 1_800, 3_600, 7_200, 43_200, 86_400})
"""These are almost certainly mistakes, so the running execution stores the warning too."""
_MIN_PLAUSIBLE_MS = 100


def warn_if_seconds(number: object, written: str) -> None:
    """Warn of `Every(3600)` and the like, where nothing names the unit.

    Args:
        number: The duration as it was given.
        written: The start of the warning, which ends with the number.
    """
    if not isinstance(number, int | float):
        return
    if (is_round := number in _ROUND_SECONDS) or 0 < number < _MIN_PLAUSIBLE_MS:
        text = (
            f"{written} means {number / 1_000:g} s, because a number means milliseconds; write "
            f"timedelta(seconds={number}), or timedelta(milliseconds={number}) if you mean that"
        )
        # With a `kind`, a line that passes many different small numbers warns only once.
        warn_of_mistake(text, kind="" if is_round else "seconds", category=ScheduleWarning)
        if is_round and (context := EXECUTION.get(None)) is not None:
            context.warn(text)


def checks_delay(init: F) -> F:
    """Check a constructor whose first argument is a delay. A keyword names the unit."""

    @functools.wraps(init)
    def checked(self: object, *args: Any, **kwargs: Any) -> None:
        name = type(self).__name__
        # Timeball's own calls pass real milliseconds, which must not cause a warning.
        if args and is_called_by_user():
            warn_if_seconds(args[0], f"{name}: {args[0]}")
        init(self, *args, **kwargs)

    return cast("F", checked)
