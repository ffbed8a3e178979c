"""Stores an exception as the value of a checkpoint, and rebuilds it.

Rebuilding imports nothing and calls no constructor of the user's. An exception that would not come
back with the same class, text and attributes is stored with its name and message only.
"""

from __future__ import annotations

import functools
import inspect
import shlex
import sys
from contextlib import suppress
from typing import Any

import msgspec

from timeball.client.aliases import current_name
from timeball.client.durable.checkpoint_values import (
    RAISED_KEY,
    decode_value,
    encode_value,
    value_type,
)
from timeball.client.durable.errors import CheckpointError
from timeball.client.handlers.context import ExecutionContext, masker_of
from timeball.client.handlers.outcomes import failed

_MAX_STATE_BYTES = 16 * 1024


def encode_error(error: Exception, context: ExecutionContext) -> dict[str, Any]:
    """Return the value to store. It has a "state" only if the error can be rebuilt."""
    report, kind = failed(error, context), type(error)
    record: dict[str, Any] = {RAISED_KEY: report.error_type, "message": report.message}
    with suppress(Exception):  # this runs the user's code, such as `__str__`
        args = list(_builtin_base(kind).__reduce__(error)[1])  # with an OSError's file name
        state = encode_value(
            value_type(Any), [kind.__module__, kind.__qualname__, args, vars(error)]
        )
        encoded, text = msgspec.msgpack.encode(state), _describe(error)
        masker = masker_of(context)
        if len(encoded) <= _MAX_STATE_BYTES and (masker is None or masker.mask(text) == text):
            copy = _rebuild(msgspec.msgpack.decode(encoded))
            if type(copy) is kind and _describe(copy) == text:
                record["state"] = state
    return record


def decode_error(name: str, record: dict[str, Any], context: ExecutionContext) -> Exception:
    """Return the exception of checkpoint `name`. Raises `CheckpointError` if that is impossible."""
    try:
        error = _rebuild(record["state"])
        error.add_note(f"This error is stored in {name!r}. {how_to_run_again(name, context)}")
    except Exception:  # noqa: BLE001 (no state, or a deploy has changed the class)
        raise CheckpointError(
            f"the task went on after checkpoint {name!r} raised {record[RAISED_KEY]}, and cannot "
            "resume because that error cannot be rebuilt. Catch it inside the function, and "
            f"return a value or raise a simpler error. {how_to_run_again(name, context)}"
        ) from None
    return error


def how_to_run_again(name: str, context: ExecutionContext) -> str:
    """Return the advice for an operator."""
    return (
        "To run it again, although later steps may have undone earlier ones: timeball dead replay "
        f"{context.execution_id} --from-checkpoint {shlex.quote(name)}"
    )


def _rebuild(state: Any) -> Exception:
    module, qualname, args, attributes = decode_value(value_type(Any), state)
    kind: Any = functools.reduce(getattr, qualname.split("."), sys.modules[current_name(module)])
    base = _builtin_base(kind)
    error: Exception = base.__new__(kind, *args)
    base.__init__(error, *args)
    vars(error).update(attributes)
    return error


def _builtin_base(kind: type) -> type[Exception]:
    return next(x for x in kind.__mro__ if x.__module__ == "builtins" and issubclass(x, Exception))


def _describe(error: Exception) -> str:
    """Render all that a task can read from an error, except for its traceback and causes."""
    slots = [
        getattr(error, name, None)
        for base in type(error).__mro__
        for name, member in vars(base).items()
        if inspect.ismemberdescriptor(member) and not name.startswith("__")
    ]
    return f"{error} {error.args!r} {vars(error)!r} {slots!r}"
