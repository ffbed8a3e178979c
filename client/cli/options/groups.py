"""Sets of options that several commands share."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any

Decorator = Callable[[Callable[..., None]], Callable[..., None]]


def combined(*options: Decorator) -> Decorator:
    """Return a decorator that adds the options to a command, in this order."""
    return lambda command: functools.reduce(lambda done, add: add(done), reversed(options), command)


def option_group(
    options: Sequence[Decorator],
    names: Iterable[str],
    parameter: str,
    convert: Callable[[dict[str, Any]], object] = dict,
) -> Decorator:
    """Return a decorator that adds options, and passes them to the command as one `parameter`.

    `names` are the options' own parameters. `convert` receives those that have a value.
    """

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(command)
        def wrapped(*args: Any, **kwargs: Any) -> None:
            values = {name: kwargs.pop(name) for name in names}
            given = {name: value for name, value in values.items() if value not in (None, ())}
            command(*args, **kwargs, **{parameter: convert(given)})

        return combined(*options)(wrapped)

    return decorate
