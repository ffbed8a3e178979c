"""`check_arguments="warn"`: a plain value that does not fit its annotation travels as it is."""

import logging
from typing import Literal, get_args

from timeball.client.runtime.mistakes import caller_level

CheckArguments = Literal["strict", "warn"]

UNCHECKED = "unchecked"
"""The type hint of an argument that is decoded as if it had no annotation."""

_MAX_LOGGED = 10_000
_logged: set[tuple[str, int, str]] = set()


def only_warns(check_arguments: object, owner: str) -> bool:
    """Return whether the option is "warn". Raises ValueError if it is invalid."""
    if check_arguments not in get_args(CheckArguments):
        raise ValueError(
            f'{owner}: check_arguments takes "strict" or "warn", got {check_arguments!r}'
        )
    return check_arguments == "warn"


def log_misfit(subject: str, problem: object, *, of_caller: bool = False) -> None:
    """Log a problem once for each subject, and with `of_caller` for each line that causes it."""
    log = logging.getLogger("timeball.client")
    level = caller_level() if of_caller else 1
    file, line, *_ = log.findCaller(stacklevel=level)
    if (file, line, subject) not in _logged and len(_logged) < _MAX_LOGGED:
        _logged.add((file, line, subject))
        place = f"{file}:{line}: " if of_caller else ""
        text = '%s%s. With check_arguments="warn", a plain value passes as it is'
        log.warning(text, place, problem, stacklevel=level)
