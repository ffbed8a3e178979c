"""Identifies the code that builds an agent's instructions.

A function may build them from live data, such as a balance that the agent's own tool has changed.
No replay could ask that question again. So other text from the same function is live data, whatever
else a deploy has changed. Runs store the digest, so its format must not change.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from contextlib import suppress
from types import CodeType, FunctionType, MethodType

from timeball.client.agents import calls


def digest_of_sources(sources: Sequence[object]) -> str:
    """Return a digest of the texts and functions that make instructions; "" if all are texts."""
    # Without a function nothing is live data, and `questions` excuses no difference for "".
    if not any(map(callable, sources)):
        return ""
    return calls.digest(*_texts_in(tuple(sources), set()))


def _texts_in(value: object, seen: set[FunctionType]) -> Iterator[str]:
    """Yield the names and the texts that code uses. Bytecode would differ between interpreters."""
    inner: list[object] = []
    match value:
        case str():
            yield value
        case tuple():
            inner += value
        case CodeType():
            inner += [value.co_qualname, value.co_names, value.co_consts]
        case MethodType():
            inner += [value.__func__, *_text_attributes(value.__self__)]
        case functools.partial():
            inner += [value.func, value.args, *value.keywords.values()]
        # `seen` ends the walk at a recursive function.
        case FunctionType() if value not in seen:
            seen.add(value)
            inner += _used_by(value)
        case _ if callable(value) and isinstance(call := type(value).__call__, FunctionType):
            inner += [call, *_text_attributes(value)]
    for each in inner:
        yield from _texts_in(each, seen)


def _used_by(function: FunctionType) -> Iterator[object]:
    """Follow helpers only within their module, so that a library's insides do not count."""
    yield function.__code__, function.__defaults__
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents
    for used in map(function.__globals__.get, function.__code__.co_names):
        is_helper = type(used) is FunctionType and used.__module__ == function.__module__
        # A global text may be a prompt's template, so its edit must count as other code.
        if is_helper or type(used) is str:
            yield used


def _text_attributes(instance: object) -> list[str]:
    fields = getattr(instance, "__dict__", {})
    return [each for name, each in fields.items() if name[0] != "_" and isinstance(each, str)]
