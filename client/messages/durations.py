"""How a duration is written: as a timedelta, or as a number under a keyword that ends in `_ms`.

Any other number is refused, because Timeball counts in milliseconds and most libraries in seconds.
A plain name, such as `timeout` for `timeout_ms`, is replaced where it is written, so all other code
knows only the `…_ms` names.
"""

import functools
import inspect
from collections.abc import Callable, Collection, Mapping
from datetime import timedelta
from typing import TYPE_CHECKING, Any, cast

import msgspec

from timeball.client.messages.hints import refuse_keywords

_IRREGULAR = {"initial_delay": "initial_ms", "max_delay": "max_ms"}
"""Any other plain name is the `…_ms` name without that suffix."""


def refuse_number(value: object, what: str) -> None:
    """Raise TypeError for a number that was given as a duration. Only 0 needs no unit."""
    if isinstance(value, int | float) and value:
        raise TypeError(
            f"{what}: the number {value} has no unit; pass a timedelta, such as "
            f"timedelta(seconds={value}) or timedelta(milliseconds={value})"
        )


def duration_first[F: Callable[..., Any]](method: F) -> F:
    """Refuse a number as the first argument of a method, unless its keyword names the unit."""
    what = method.__qualname__.removesuffix(".__init__")

    @functools.wraps(method)
    def checked(self: object, *args: Any, **keywords: Any) -> Any:
        if args:
            refuse_number(args[0], what)
        return method(self, *args, **keywords)

    return cast(F, checked)


def either[T](name: str, plain: timedelta | None, other: T, other_name: str = "") -> timedelta | T:
    """Return a duration that was given under its plain name or under its other one.

    None means that it was not given. Raises TypeError for both, or a plain one of another type.
    """
    if plain is None:
        return other
    if other is not None:
        raise TypeError(f"pass either {name} or {other_name or name + '_ms'}, not both")
    if not isinstance(plain, timedelta):
        example = plain if isinstance(plain, int | float) else 30
        raise TypeError(
            f"{name} takes a timedelta, such as timedelta(seconds={example}); got {plain!r}"
        )
    return plain


def with_ms_names(keywords: Mapping[str, Any], known: Collection[str]) -> dict[str, Any]:
    """Replace each plain name whose `…_ms` name is `known`. Raises as `either` does."""
    renamed = dict(keywords)
    for name, value in keywords.items():
        if (ms_name := _IRREGULAR.get(name, name + "_ms")) not in known:
            continue
        del renamed[name]
        other = keywords.get(ms_name)
        if name != "delays":
            renamed[ms_name] = either(name, value, other, ms_name)
        elif isinstance(value, list | tuple) and None not in value:
            renamed[ms_name] = tuple(either(name, each, other) for each in value)
        else:
            raise TypeError(f"delays takes a list of timedeltas; got {value!r}")
    return renamed


class NamedUnits(msgspec.StructMeta):
    """The metaclass of messages whose `…_ms` fields take a number only by keyword."""

    if not TYPE_CHECKING:

        def __init__(cls, *args, **keywords):  # noqa: N805 - this is a metaclass
            super().__init__(*args, **keywords)
            cls.__reduce__ = _reduce_to_keywords

        def __call__(cls, *args, **keywords):  # noqa: N805 - this is a metaclass
            for name, value in zip(cls.__match_args__, args, strict=False):
                if name.endswith("_ms"):
                    refuse_number(value, cls.__name__)
            return super().__call__(*args, **keywords)


def _reduce_to_keywords(message: msgspec.Struct) -> tuple[Any, ...]:
    """Serve `pickle` and `deepcopy`, for which msgspec would pass the fields by position."""
    return functools.partial(type(message), **msgspec.structs.asdict(message)), ()


class PlainDurations(NamedUnits):
    """The metaclass of messages whose constructors also take the plain names of their fields."""

    if not TYPE_CHECKING:  # type checkers read the `__init__` stub of each class

        @property
        def __signature__(cls):  # noqa: N805 - this is a metaclass
            fields = super().__signature__.parameters
            plain = {ms_name: name for name, ms_name in _IRREGULAR.items()}
            durations = [
                inspect.Parameter(
                    plain.get(name, name.removesuffix("_ms")),
                    inspect.Parameter.KEYWORD_ONLY,
                    default=...,
                    annotation=list[timedelta] if name == "delays_ms" else timedelta,
                )
                for name in fields
                if name.endswith("_ms")
            ]
            return inspect.Signature([*fields.values(), *durations])

        # msgspec decodes without calling this, so the plain names exist only in Python.
        def __call__(cls, *args, **keywords):  # noqa: N805 - this is a metaclass
            try:
                return super().__call__(*args, **with_ms_names(keywords, cls.__struct_fields__))
            except TypeError:
                # A `delay` here is that of `Debounce` or `Retry`, which its hint does not fit.
                unknown = sorted(keywords.keys() - {"delay", *cls.__struct_fields__})
                refuse_keywords(f"{cls.__name__}()", unknown)
                raise
