"""Gives every argument of a call a name, under which it is stored, and reverses that.

``f(1, 2, 3, c=4)`` of ``def f(a, *rest, **others)`` is ``{"a": 1, "rest": (2, 3), "c": 4}``. So
masks, searches, limits, schemas and calls by name treat `*args` like any other parameter.
"""

import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from inspect import Parameter
from typing import Any

from timeball.client.runtime.signatures import signature_of


class CallShape:
    """How the arguments of one function are passed.

    Attributes:
        signature: The function's, with all parameters taken by name. That of `*args` is optional.
        rest: The name of `*args`, or "".
        others: The name of `**kwargs`, or "".
        needs_positions: Whether the function has `*args` or a positional-only parameter.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        self._written = signature_of(function)
        parameters = self._written.parameters.values()
        names = {each.kind: each.name for each in parameters}
        self.rest = names.get(Parameter.VAR_POSITIONAL, "")
        self.others = names.get(Parameter.VAR_KEYWORD, "")
        self.needs_positions = bool(self.rest) or Parameter.POSITIONAL_ONLY in names
        last = Parameter.POSITIONAL_OR_KEYWORD if self.rest else Parameter.POSITIONAL_ONLY
        self._leading = [each for each in parameters if each.kind <= last]
        self.signature = self._written.replace(parameters=list(map(_named, parameters)))

    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments of a call by name. Raises TypeError if they do not fit."""
        return self._flat(self._written.bind(*args, **kwargs))

    def bind_some(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Like `bind`, but any argument may be left out, or be given by its stored name."""
        sent = self._flat(self._written.bind_partial(*args))
        self.signature.bind_partial(**sent, **kwargs)
        return sent | dict(kwargs)

    def _flat(self, bound: inspect.BoundArguments) -> dict[str, Any]:
        sent = bound.arguments
        others = sent.pop(self.others, {})
        # Python allows `f(1, a=2)` for `def f(a, /, **others)`, but both would be stored as "a".
        if clashing := others.keys() & (self.signature.parameters.keys() - {self.others}):
            name = clashing.pop()
            raise TypeError(
                f"the keyword {name!r} is also the name of a parameter that takes positional "
                "arguments; pass those as in a call, or rename that parameter"
            )
        return {**sent, **others}

    def by_name(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return the function in a form that takes all arguments by name."""
        return functools.partial(self._call, function) if self.needs_positions else function

    def _call(self, function: Callable[..., Any], /, **kwargs: Any) -> Any:
        # An omitted parameter needs its default here, or later arguments would take its position.
        args = [kwargs.pop(each.name, each.default) for each in self._leading]
        if self.rest:
            args += kwargs.pop(self.rest, ())
        return function(*args, **kwargs)

    def item_name(self, position: int) -> str:
        """Name one item of `*args`, which is another step's output and so stored apart."""
        return f"{self.rest}[{position}]"

    def position_of(self, name: str) -> int | None:
        """Reverse `item_name`; None for any other name."""
        if not (self.rest and name.startswith(f"{self.rest}[")):
            return None
        number = name[len(self.rest) + 1 : -1]
        return int(number) if number.isdecimal() else None

    def parameter_of(self, name: str) -> str:
        """Return the name of an argument, or of `*args` for one of its items."""
        return name if self.position_of(name) is None else self.rest

    def with_items_in_place(self, values: dict[str, Any]) -> dict[str, Any]:
        """Move the items that were stored apart into `*args`."""
        apart = {at: name for name in values if (at := self.position_of(name)) is not None}
        if apart:
            items = list(values.get(self.rest, ()))
            # Each position counts the items before it, so the lowest must be inserted first.
            for position, name in sorted(apart.items()):
                items.insert(position, values.pop(name))
            values[self.rest] = tuple(items)
        return values


def _named(parameter: Parameter) -> Parameter:
    if parameter.kind is Parameter.VAR_POSITIONAL:
        return parameter.replace(kind=Parameter.KEYWORD_ONLY, default=())
    if parameter.kind is Parameter.POSITIONAL_ONLY:
        return parameter.replace(kind=Parameter.POSITIONAL_OR_KEYWORD)
    return parameter
