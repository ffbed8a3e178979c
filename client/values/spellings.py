"""The other ways to write one call: by position or by keyword, and with or without a default.

A stored hash is of one spelling, so a replay whose own hash differs tries the others.
"""

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from itertools import chain, combinations, islice
from typing import Any

from timeball.client.runtime.signatures import signature_of

_MAX_COMBINATIONS = 128
_Kind = inspect.Parameter

Spelling = tuple[tuple[Any, ...], dict[str, Any]]


def bind(
    function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> inspect.BoundArguments | None:
    """Return the arguments by their parameters; None if they do not fit, or those are unknown."""
    with suppress(TypeError, ValueError):
        return signature_of(function).bind(*args, **kwargs)
    return None


def spellings(bound: inspect.BoundArguments) -> Iterator[Spelling]:
    """Yield the positional and keyword arguments of each spelling, likeliest first."""
    parameters = bound.signature.parameters
    for arguments in with_and_without_defaults(bound.signature, bound.arguments):
        keywords = dict(arguments)
        args: tuple[Any, ...] = ()
        for name, parameter in parameters.items():
            if parameter.kind is _Kind.VAR_KEYWORD:
                keywords |= keywords.pop(name, {})
        for name, parameter in parameters.items():
            if name not in keywords or parameter.kind in (_Kind.KEYWORD_ONLY, _Kind.VAR_KEYWORD):
                break
            if parameter.kind is _Kind.POSITIONAL_OR_KEYWORD:
                yield args, dict(keywords)
            value = keywords.pop(name)
            args += value if parameter.kind is _Kind.VAR_POSITIONAL else (value,)
        yield args, keywords


def with_and_without_defaults(
    signature: inspect.Signature, arguments: Mapping[str, Any]
) -> Iterator[dict[str, Any]]:
    """Yield the arguments, and then with one or more defaults stated or left out."""
    defaults = {
        name: each.default
        for name, each in signature.parameters.items()
        if each.default is not each.empty
        and _is_same(arguments.get(name, each.default), each.default)
    }
    choices = chain.from_iterable(combinations(defaults, n) for n in range(len(defaults) + 1))
    for toggled in islice(choices, _MAX_COMBINATIONS):
        kept = {name: each for name, each in arguments.items() if name not in toggled}
        yield kept | {name: defaults[name] for name in toggled if name not in arguments}


def _is_same(value: object, default: object) -> bool:
    return value is default or (type(value) is type(default) and (value == default) is True)
