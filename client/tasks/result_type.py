"""Checks a task's result in its worker, and decodes it for the caller that reads it.

The rule is that of arguments: the worker decodes its own result and compares it with the original.
The work is done by then, so a difference does not fail the attempt. It is stored beside the result
as `ResultTypes`, from which a reader restores the value or raises.
"""

from __future__ import annotations

import functools
import inspect
import itertools
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from timeball.client.errors import InvalidRequest
from timeball.client.handlers.outcomes import Prepared, ResultNotStored
from timeball.client.messages import (
    MAX_PAYLOAD_BYTES,
    MAX_STORED_BYTES,
    TYPES_KEY,
    ResultTypes,
    split_result,
)
from timeball.client.transport.encoding import encode_request
from timeball.client.values import codecs, numpy_values, utc_offsets
from timeball.client.values.annotations import signature_of
from timeball.client.values.decoders import has_other_keys
from timeball.client.values.plain import pack, to_plain, with_native_types
from timeball.client.values.rewriting import Altered
from timeball.client.values.unchecked import UNCHECKED, log_misfit
from timeball.client.values.value_types import (
    ANY,
    ValueType,
    compare_result,
    decode_result,
    type_of,
)

_defined: weakref.WeakValueDictionary[int, ResultType] = weakref.WeakValueDictionary()
_numbers = itertools.count()


class ResultType:
    """The return type of one task. It is resolved on first use, so any annotation is accepted."""

    def __init__(
        self, function: Callable[..., Any], task: str, is_checked: bool, only_warns: bool = False
    ) -> None:
        self._only_warns = only_warns
        self._function = function
        self.task = task
        self.is_checked = is_checked
        self.simple_types: frozenset[type] = frozenset({type(None)})
        """The types of results that need no `encode`; known once one has been encoded."""
        _defined[next(_numbers)] = self

    @staticmethod
    def find(task: str, key: str) -> ValueType | None:
        """Return the type with this `ValueType.key` that a task of this process returns."""
        for reference in reversed(_defined.valuerefs()):
            if (each := reference()) is not None and each.task == task:
                with suppress(TypeError):
                    if each.type.key == key:
                        return each.type
        return None

    @functools.cached_property
    def type(self) -> ValueType:
        """The return annotation. Raises TypeError if it cannot be evaluated or sent."""
        annotation = signature_of(self._function).return_annotation
        what = f"the result of task {self.task!r}"
        try:
            return ValueType.of(self._function, annotation, what)
        except TypeError as error:
            if not self._only_warns:
                raise
            log_misfit(what, error)
            return ANY

    def encode(self, result: Any) -> Any:
        """Return a return value itself, or `Prepared` if it is stored in another form."""
        stored = self._stored(result)
        return result if stored is result else Prepared(result, stored, self.encode)

    def _stored(self, result: Any) -> Any:
        if result is None or isinstance(result, msgspec.Raw):
            return result
        kind, other_keys = self._prepared
        if type(result) in self.simple_types:
            return result
        try:
            stored, packed = _pack(kind, result, other_keys)
            plain = stored if type(stored) in (bytes, str) else msgspec.msgpack.decode(packed)
        except Exception as error:  # noqa: BLE001 (encoding runs the user's code)
            return ResultNotStored(_fault(kind, result, error))
        if len(packed) > MAX_STORED_BYTES:
            return stored
        has_timestamps = utc_offsets.TIMESTAMP.search(packed) is not None
        del packed
        types = _describe(result, plain, kind) if self.is_checked else ResultTypes()
        if self._only_warns and self.is_checked:
            types = self._unchecked(result, plain, kind, types)
        if has_timestamps and self.is_checked:
            with suppress(TypeError, ValueError):  # only MessagePack can encode it
                builtins = with_native_types(kind.adapt(result), str_keys=other_keys)
                types = msgspec.structs.replace(types, utc_offsets=utc_offsets.offsets_in(builtins))
        if types == ResultTypes() and split_result(plain)[1] is None:
            return stored
        typed = {TYPES_KEY: types, "value": stored}
        if types.hints and len(encode_request(types)) > MAX_PAYLOAD_BYTES:
            problem = "result: no room to store the types within it; annotate the return type"
            typed[TYPES_KEY] = ResultTypes(altered=types.altered or problem)
        return typed

    def _unchecked(
        self, result: Any, plain: Any, kind: ValueType, types: ResultTypes
    ) -> ResultTypes:
        """Return the types with which a plain result that does not fit arrives as it is."""
        try:
            kind.decode(plain)
            if not types.altered:
                return types
        except ValueError:
            pass
        if (own := compare_result(result, plain, ANY)).altered:
            return types
        problem = (
            f"the {type(result).__name__} that {self.task} returns does not fit its annotation"
        )
        log_misfit(self.task, problem)
        return ResultTypes(own.hints, actual_type=UNCHECKED)

    def __call__(self, stored: Any, types: ResultTypes | None = None) -> Any:
        """Return the value that the task returned. Raises TypeError if that is not possible."""
        remedy = "client.execution(...).result has the stored value"
        if types is None:
            stored, types = split_result(stored)
        if types is not None and types.altered:
            raise TypeError(
                f"the result of task {self.task!r} was not stored as it was returned "
                f"({types.altered}); {remedy}"
            )
        if stored is None and self._only_warns:
            return None
        try:
            return decode_result(self.type, stored, types)
        except ValueError as error:
            raise TypeError(
                f"the result of task {self.task!r} does not match its return annotation "
                f"({error}); {remedy}"
            ) from None

    @functools.cached_property
    def _prepared(self) -> tuple[ValueType, bool]:
        """The type to encode by, and whether it has dict keys that must become strings."""
        try:
            kind = self.type
        except TypeError:  # `__call__` reports it
            kind = ANY
        self.simple_types |= kind.simple_types
        return kind, has_other_keys(kind.kind)


def _pack(kind: ValueType, result: Any, other_keys: bool) -> tuple[Any, bytes]:
    """Return a result in a form that can be encoded, and its encoding."""
    if not (other_keys or codecs.hidden or kind.has_dumpers):
        with suppress(InvalidRequest):
            packed = encode_request(result)
            if not (kind.may_list_arrays and numpy_values.has_array(packed)):
                return result, packed
    packed = pack(with_native_types(kind.adapt(result), str_keys=other_keys))
    return msgspec.msgpack.decode(packed), packed


def _fault(kind: ValueType, result: Any, error: Exception) -> str:
    """Return which part of a result cannot be encoded, and what to do."""
    if inspect.iscoroutine(result):
        result.close()
        return (
            f"it returned the coroutine {result.__qualname__}, which has not run; await it in an "
            "`async def` task. A decorator of such a task needs an `async def` wrapper"
        )
    try:
        to_plain(kind.adapt(result))
    except Altered as altered:
        return f"{altered.within('result').field}: {altered.detail}"
    except Exception:  # noqa: BLE001, S110 (the same error again)
        pass
    return f"result: {type(error).__name__}: {error}"


def _describe(result: Any, plain: Any, kind: ValueType) -> ResultTypes:
    """Return what a reader needs besides `plain` to get `result`, or why it cannot."""
    types = compare_result(result, plain, kind)
    if types.altered and (actual := type_of(result)) is not None:
        other = compare_result(result, plain, actual)
        if not other.altered:
            return ResultTypes(other.hints, types.altered, actual.key)
    return types
