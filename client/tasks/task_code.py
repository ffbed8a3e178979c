"""Tells the code that has stored a sleep from the code of a later deploy.

That code is the text of a task's function, and of the functions of its module that it names. Its
digest is stored, so it must not depend on how one Python compiles them.
"""

import inspect
import re
from collections.abc import Callable
from tokenize import TokenError
from types import FunctionType
from typing import Any, NamedTuple

from timeball.client.messages import digest_of


class TaskCode(NamedTuple):
    """Both are empty for a handler that is no task's function, and if there is no source."""

    digest: str = ""
    text: str = ""


def task_code(function: Callable[..., Any]) -> TaskCode:
    """Return the code of a task's function."""
    function = inspect.unwrap(function)
    if not isinstance(function, FunctionType):
        return TaskCode()
    module = function.__globals__
    functions = [function]
    text = ""
    for each in functions:  # the list grows
        try:
            source = inspect.getsource(each)
        except OSError, SyntaxError, TokenError:  # no file, or one that a deploy has replaced
            return TaskCode()
        text += source
        for word in re.findall(r"\w+", source):
            named = module.get(word)
            if type(named) is not FunctionType or named.__globals__ is not module:
                continue
            if named not in functions:
                functions.append(named)
    return TaskCode(digest_of(text)[:8], text)
