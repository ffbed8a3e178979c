"""The types of checkpoints, and the encoding of their values by the rule for arguments."""

import functools
import inspect
import logging
import operator
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from types import FunctionType, NoneType
from typing import Any, Literal, get_args, get_origin
from weakref import WeakKeyDictionary

import msgspec

from timeball.client.definitions.sensitive import arguments_in, masked_payload
from timeball.client.durable.record.handles import HANDLES
from timeball.client.errors import InvalidRequest
from timeball.client.handlers.context import ExecutionContext, masker_of
from timeball.client.messages import TYPES_KEY, ResultTypes, split_result
from timeball.client.messages.internal_records import HANDLES_KEY
from timeball.client.runtime.signatures import signature_of
from timeball.client.tasks.definition import Task
from timeball.client.values.annotations import members, resolve
from timeball.client.values.non_finite import as_texts
from timeball.client.values.plain import to_builtins
from timeball.client.values.rewriting import Altered
from timeball.client.values.simple import is_storable
from timeball.client.values.value_types import ValueType, compare_result, decode_result
from timeball.client.values.value_types import value_type as value_type
from timeball.client.values.zones import zones_in

RAISED_KEY = "$raised"
"""Marks the value of a checkpoint that holds an error; see `raised`."""

_returned: WeakKeyDictionary[Any, ValueType] = WeakKeyDictionary()
log = logging.getLogger("timeball.worker")

_warned: set[tuple[str, str]] = set()
"""Each task is named once for each kind of call."""

_SENSITIVE_MESSAGES = {
    "call": ("the child of call {!r}", "create it with task.step, which masks that argument"),
    "name": ("the name {!r}", "name the call after something else"),
    "key": ("the key of limit {!r}", "declare the limit with sensitive=True"),
}


def return_type(function: Any) -> ValueType:
    """Return the type of what a callable gives once it is awaited. Raises like `value_type`."""
    # A bound method or a partial is a new object in each call, so only functions are cached.
    if type(function) is FunctionType and (known := _returned.get(function)) is not None:
        return known
    if not inspect.isfunction(function := _annotated(function)):
        return _without_streams(_return_annotation(function))
    if (kind := _returned.get(function)) is None:
        kind = _returned[function] = _without_streams(_return_annotation(function))
    return kind


def whole_return_type(function: Any) -> ValueType:
    """Like `return_type`, for a call that asks for a stream: one that may get it is refused."""
    return value_type(_return_annotation(_annotated(function)))


def _annotated(function: Any) -> Any:
    while isinstance(function, functools.partial | Task):
        function = function.function if isinstance(function, Task) else function.func
    if isinstance(function, type):
        return function
    if not inspect.isroutine(function) and not hasattr(function, "__wrapped__"):
        function = type(function).__call__
    return getattr(function, "__func__", function)


def _without_streams(annotation: Any) -> ValueType:
    """The methods of SDKs return `Answer | Stream[Part]`, of which only the first can be stored."""
    try:
        return value_type(annotation)
    except TypeError:
        others = [x for x in members(annotation) if not _is_stream(get_origin(x) or x)]
        # Without another type to store, the original error stands, before the function has run.
        if others in ([], [NoneType], members(annotation)):
            raise
    return value_type(functools.reduce(operator.or_, others))


def _is_stream(kind: Any) -> bool:
    return hasattr(kind, "__next__") or hasattr(kind, "__anext__")


def _return_annotation(function: Callable[..., Any]) -> Any:
    if isinstance(function, type):
        return function
    annotation = inspect.Signature.empty
    with suppress(ValueError):  # some built-in functions have no signature
        annotation = signature_of(function).return_annotation
    kind = resolve(function, annotation)
    kind = get_args(kind)[-1] if get_origin(kind) in (Awaitable, Coroutine) else kind
    has_handles = any((get_origin(each) or each) in HANDLES for each in (kind, *get_args(kind)))
    # Handles have an encoding of their own, which needs no type; see `handles`.
    return Any if has_handles else kind


def encode_value(kind: ValueType, value: Any) -> Any:
    """Return a value as it is stored. Raises ValueError if `kind` would not restore it."""
    if type(value) in kind.simple_types and is_storable(value):
        return value
    try:
        plain = kind.encode(value, "value", any_float=True)
    except Altered as altered:
        raise ValueError(f"{altered.within('value').field}: {altered.detail}") from None
    except InvalidRequest as error:
        raise ValueError(error.detail) from None
    types = compare_result(value, plain, kind)
    if types.altered:
        raise ValueError("value" + types.altered.removeprefix("result"))
    types = msgspec.structs.replace(types, zones=zones_in(value))
    # A user's dict with one of our keys is wrapped, or a replay would take it for an error, for
    # handles or for a wrapped value.
    is_marked = isinstance(plain, dict) and (RAISED_KEY in plain or HANDLES_KEY in plain)
    if types == ResultTypes() and split_result(plain)[1] is None and not is_marked:
        return as_texts(plain)
    return as_texts({TYPES_KEY: to_builtins(types), "value": plain})


def is_raised(stored: Any) -> bool:
    """Return whether a stored value is an error."""
    return isinstance(stored, dict) and RAISED_KEY in stored


def decode_value(kind: ValueType, stored: Any) -> Any:
    """Reverse `encode_value`. Raises ValueError."""
    if type(stored) in kind.simple_types:
        return stored
    return decode_result(kind, *split_result(stored))


def warn_if_sensitive(
    context: ExecutionContext,
    kind: Literal["call", "name", "key"],
    name: str,
    stored: Any,
) -> None:
    """Warn if a name, a key or the job of a "call" repeats a sensitive argument.

    The cluster finds things by these, so they are not masked as a checkpoint's value is.
    """
    masker = masker_of(context)
    key = (context.delivery.task, kind)
    # A loop would repeat the search and the warning for each of its calls.
    if masker is None or key in _warned:
        return
    if kind == "call":
        # An argument that the child marks as sensitive is masked there too, so it is no leak.
        stored = arguments_in(masked_payload(msgspec.msgpack.decode(stored).get("payload")))
    if masker.is_repeated_in(stored):
        _warned.add(key)
        what, remedy = _SENSITIVE_MESSAGES[kind]
        log.warning(
            "execution %s: %s repeats a sensitive argument, and is shown without a mask; %s",
            context.execution_id,
            what.format(masker.mask(name)),
            remedy,
        )
