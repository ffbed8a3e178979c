"""Recognises calls whose arguments need no conversion, which most jobs are.

These checks only ever say "as it is" or "not sure". `Parameters` handles every other call, and
explains what is wrong with one.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from math import isfinite
from typing import Any

from timeball.client.handlers.executors import Handler
from timeball.client.messages import MAX_PAYLOAD_BYTES

_MAX_CHARS = MAX_PAYLOAD_BYTES // 4 - 2
"""A string of this length fits in a payload, whatever its characters."""

_HANDLER = """
{define} handle(context):
    try:
        payload = context.delivery.payload
        args = payload["args"]
        simple = len(payload) == 2 and not hooks and type(args) is dict and {checks}
    except (KeyError, TypeError, AttributeError):
        simple = False
    if not simple:
        return {wait}general(context)
    if len(args) == {count}:
        result = {wait}task.function({keywords})
    else:
        result = {wait}task.function(**args)
    if result is None or type(result) in result_type.simple_types:
        return result
    return result_type.encode(result)
"""


def is_storable(value: Any) -> bool:
    """Return whether a string, number, boolean or None can certainly be stored."""
    kind = type(value)
    if kind is str:
        return len(value) <= _MAX_CHARS and (value.isascii() or is_unicode(value))
    if kind is int:
        return -(2**63) <= value < 2**64  # type: ignore[no-any-return]
    return kind is not float or isfinite(value)


def is_unicode(text: str) -> bool:
    """Return whether a string has no lone surrogates."""
    try:
        text.encode()
    except UnicodeError:
        return False
    return True


class SimpleCalls:
    """The calls of one task that pass only values of each parameter's `simple_types`."""

    def __init__(self, signature: inspect.Signature, types: Mapping[str, frozenset[type]]) -> None:
        named = [each for each in signature.parameters.values() if each.name in types]
        self._types = dict(types)
        self._names = tuple(each.name for each in named)
        self._positional = sum(each.kind is each.POSITIONAL_OR_KEYWORD for each in named)
        self._required = frozenset(each.name for each in named if each.default is each.empty)

    def encode(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any] | None:
        """Return the arguments by name, in the order of the signature; None if not simple."""
        given = len(args)
        if given > self._positional:
            return None
        sent = {}
        types = self._types
        keywords = len(kwargs)
        position = 0
        for name in self._names:
            if position < given:
                value = args[position]
                position += 1
            elif name in kwargs:
                value = kwargs[name]
                keywords -= 1
            elif name in self._required:
                return None
            else:
                continue
            if type(value) not in types[name] or not is_storable(value):
                return None
            sent[name] = value
        return None if keywords else sent

    def handler(self, task: Any, general: Handler, result_type: Any) -> Handler:
        """Return a handler that runs simple calls of `task.function`, and gives `general` the rest.

        Its source is generated, as for the `__init__` of a dataclass: a loop over the parameters
        would double the cost of a call.
        """
        names: dict[str, Any] = {"task": task, "general": general, "result_type": result_type}
        names["hooks"] = task._hooks.of_run
        count, checks = [str(len(self._required))], []
        for position, (name, types) in enumerate(self._types.items()):
            names[f"types_{position}"] = types
            check = f"type(args[{name!r}]) in types_{position}"
            if name not in self._required:
                count.append(f"({name!r} in args)")
                check = f"({name!r} not in args or {check})"
            checks.append(check)
        is_async = inspect.iscoroutinefunction(general)
        source = _HANDLER.format(
            define="async def" if is_async else "def",
            wait="await " if is_async else "",
            count=len(self._names),
            keywords=", ".join(f"{name}=args[{name!r}]" for name in self._names),
            checks=" and ".join([f"len(args) == {' + '.join(count)}", *checks]),
        )
        names["__name__"] = __name__  # so that stored tracebacks skip its frame
        exec(compile(source, "<task handler>", "exec"), names)
        handle: Handler = names["handle"]
        return handle
