"""Tells the code that has stored a sleep from the code of a later deploy.

It consists of the names and strings in a task's function, and in the functions of its module that
it names. So comments, the layout, the path and Python's instructions make no difference.
"""

import inspect
from collections.abc import Callable, Iterator
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from timeball.client.messages import digest_of


class TaskCode(NamedTuple):
    """Both are empty for a handler that is no task's function."""

    digest: str = ""
    words: frozenset[str] = frozenset()


def task_code(function: Callable[..., Any]) -> TaskCode:
    """Return the code of a task's function."""
    function = inspect.unwrap(function)
    if not isinstance(function, FunctionType):
        return TaskCode()
    module = function.__globals__
    functions = [function]
    words = []
    for each in functions:  # the list grows
        for word in _words_of(each.__code__):
            if word != each.__doc__:
                words.append(word)
            named = module.get(word)
            if type(named) is not FunctionType or named.__globals__ is not module:
                continue
            if named not in functions:
                functions.append(named)
    return TaskCode(digest_of(ascii(words))[:8], frozenset(words))


def _words_of(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _words_of(constant)
        elif isinstance(constant, str):
            yield constant
