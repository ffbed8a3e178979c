"""Checks a task's result in its worker, and decodes it for the caller that reads it.

A result must arrive equal to what the task returned, or else raise. MessagePack alone would change
it silently: a date may become a string, a tuple a list, a subclass its base. So the worker decodes
its own result and compares it with the original, as an enqueue does with arguments. The work is
done by then, and a retry would repeat it, so a difference does not fail the attempt. It is stored
beside the result as `ResultTypes`, from which a reader restores the value or raises.

    plain    the result as a reader gets it from MessagePack, before the annotation is applied
    hint     restores the type of one part, where the annotation does not (a tuple under `Any`)
    altered  says what differs, if even the hints do not restore the value
    simple   a type such as `int` or `str` that fits the annotation and needs no conversion
"""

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
from timeball.client.runtime.signatures import signature_of
from timeball.client.transport.encoding import encode_request
from timeball.client.values import codecs, numpy_values, utc_offsets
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
from timeball.client.values.zones import zones_in

_defined: weakref.WeakValueDictionary[int, ResultType] = weakref.WeakValueDictionary()
"""Those of all tasks, in order of definition. It is weak, so that it keeps no task alive."""
_numbers = itertools.count()


class ResultType:
    """The return type of one task. It is resolved on first use, so any annotation is accepted.

    At its definition, a task may name a class that is not imported yet. And a task whose results
    nobody reads must work whatever its annotation is.
    """

    def __init__(
        self, function: Callable[..., Any], task: str, is_checked: bool, only_warns: bool = False
    ) -> None:
        """`is_checked` is the task's `check_result`, and `only_warns` `check_arguments="warn"`."""
        self._only_warns = only_warns
        self._function = function
        self.task = task
        self.is_checked = is_checked
        # The task tests each result against this set itself, which saves most jobs a call.
        self.simple_types: frozenset[type] = frozenset({type(None)})
        """The types of results that need no `encode`; known once one has been encoded."""
        _defined[next(_numbers)] = self

    @staticmethod
    def find(task: str, key: str) -> ValueType | None:
        """Return the type with this `ValueType.key` that a task of this process returns.

        A workflow's step needs it to restore its parent's output. Several tasks may have the name,
        as after a reload; the latest one has the classes that are in use.
        """
        for reference in reversed(_defined.valuerefs()):  # a copy: other threads may define tasks
            each = reference()
            if each is not None and each.task == task:
                with suppress(TypeError):
                    if key in each.type.keys:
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
        """Return a return value itself, or `Prepared` if it is stored in another form.

        `Prepared` keeps the original, because middleware must see what the task returned. For the
        same reason a `ResultNotStored` is not raised here: middleware may yet replace the result.
        """
        stored = self._stored_form(result)
        return result if stored is result else Prepared(result, stored, self.encode)

    def _stored_form(self, result: Any) -> Any:
        """Return what the worker reports: a value, a value with its types, or `ResultNotStored`."""
        if result is None or isinstance(result, msgspec.Raw):  # the latter is encoded already
            return result
        kind, other_keys = self._encoding  # first, because it fills `simple_types`
        if type(result) in self.simple_types:
            return result
        try:
            stored, packed = _pack(kind, result, other_keys)
            # Bytes and text arrive as they are, and may be large, so they are not copied.
            plain = stored if type(stored) in (bytes, str) else msgspec.msgpack.decode(packed)
        except Exception as error:  # noqa: BLE001 (encoding runs the user's code)
            return ResultNotStored(_explain_encoding_error(kind, result, error))
        if len(packed) > MAX_STORED_BYTES:
            return stored  # the report refuses it for its size, so a comparison would be wasted
        has_timestamps = utc_offsets.TIMESTAMP.search(packed) is not None
        del packed  # it may be hundreds of MiB, and the comparison makes another copy

        types = ResultTypes()
        if self.is_checked:
            types = _types_to_restore(result, plain, kind)
            if self._only_warns:
                types = self._allow_misfit(result, plain, kind, types)
            if has_timestamps:
                types = _with_utc_offsets(types, result, kind, other_keys)
            with suppress(Exception):  # a codec is the user's code, and the work is done
                if zones := zones_in(result):
                    types = msgspec.structs.replace(types, zones=zones)
        # Most results need no types, and stay bare for readers in any language. One that happens to
        # look like a value with types is wrapped anyway, or its reader would unwrap it.
        if types == ResultTypes() and split_result(plain)[1] is None:
            return stored
        if types.hints and len(encode_request(types)) > MAX_PAYLOAD_BYTES:
            # Without its hints the value would arrive changed, so its reader raises instead.
            problem = "result: no room to store the types within it; annotate the return type"
            types = ResultTypes(altered=types.altered or problem)
        return {TYPES_KEY: types, "value": stored}

    def _allow_misfit(
        self, result: Any, plain: Any, kind: ValueType, types: ResultTypes
    ) -> ResultTypes:
        """Return the types with which a plain result that does not fit arrives as it is.

        This is for old code with wrong annotations. Its reader must ignore the annotation.
        """
        with suppress(ValueError):
            kind.decode(plain)
            if not types.altered:
                return types  # it fits
        unannotated = compare_result(result, plain, ANY)
        if unannotated.altered:
            return types  # it would arrive changed, which even "warn" does not allow
        problem = (
            f"the {type(result).__name__} that {self.task} returns does not fit its annotation"
        )
        log_misfit(self.task, problem)
        return ResultTypes(unannotated.hints, actual_type=UNCHECKED)

    def __call__(self, stored: Any, types: ResultTypes | None = None) -> Any:
        """Return the value that the task returned. Raises TypeError if that is not possible."""
        remedy = "client.execution(...).result has the stored value"
        if types is None:  # a child's result in a checkpoint still has them inside
            stored, types = split_result(stored)
        if types is not None and types.altered:
            raise TypeError(
                f"the result of task {self.task!r} was not stored as it was returned "
                f"({types.altered}); {remedy}"
            )
        if stored is None and self._only_warns:  # None is stored unchecked, and so never marked
            return None
        try:
            return decode_result(self.type, stored, types)
        except ValueError as error:
            raise TypeError(
                f"the result of task {self.task!r} does not match its return annotation "
                f"({error}); {remedy}"
            ) from None

    @functools.cached_property
    def _encoding(self) -> tuple[ValueType, bool]:
        """The type to encode by, and whether it has dict keys that must become strings."""
        try:
            kind = self.type
        except TypeError:  # the reader reports it; the finished job must not fail for it
            kind = ANY
        self.simple_types |= kind.simple_types
        return kind, has_other_keys(kind.kind)


def _pack(kind: ValueType, result: Any, other_keys: bool) -> tuple[Any, bytes]:
    """Return a result in a form that can be encoded, and its encoding."""
    # Most results are encoded directly. That would succeed, but in the wrong form, if keys must
    # become strings, if a codec or Pydantic has its own form for a class that msgspec knows, or if
    # a numpy array stands where the annotation has a list.
    if not (other_keys or codecs.hidden or kind.has_dumpers):
        with suppress(InvalidRequest):
            packed = encode_request(result)
            if not (kind.may_list_arrays and numpy_values.has_array(packed)):
                return result, packed
    packed = pack(with_native_types(kind.adapt(result), str_keys=other_keys))
    return msgspec.msgpack.decode(packed), packed


def _explain_encoding_error(kind: ValueType, result: Any, error: Exception) -> str:
    """Return which part of a result cannot be encoded, and what to do."""
    if inspect.iscoroutine(result):
        result.close()  # or Python would also warn that it was never awaited
        return (
            f"it returned the coroutine {result.__qualname__}, which has not run; await it in an "
            "`async def` task. A decorator of such a task needs an `async def` wrapper"
        )
    try:
        to_plain(kind.adapt(result))  # this slower way names the part, which msgspec does not
    except Altered as altered:
        return f"{altered.within('result').field}: {altered.detail}"
    except Exception:  # noqa: BLE001, S110 (the same error again)
        pass
    return f"result: {type(error).__name__}: {error}"


def _types_to_restore(result: Any, plain: Any, kind: ValueType) -> ResultTypes:
    """Return what a reader needs besides `plain` to get `result`, or why it cannot."""
    types = compare_result(result, plain, kind)
    if not types.altered:
        return types
    # The annotation does not restore it, but the value's own type may. It stays altered for this
    # task's readers. A later step whose parameter has that type can still take it.
    actual = type_of(result)
    if actual is None:
        return types
    as_actual = compare_result(result, plain, actual)
    if as_actual.altered:
        return types
    return ResultTypes(as_actual.hints, types.altered, actual.key)


def _with_utc_offsets(
    types: ResultTypes, result: Any, kind: ValueType, other_keys: bool
) -> ResultTypes:
    """Add the offsets that timestamps lack, or midnight in Tokyo would arrive as the day before."""
    try:
        builtins = with_native_types(kind.adapt(result), str_keys=other_keys)
        return msgspec.structs.replace(types, utc_offsets=utc_offsets.offsets_in(builtins))
    except TypeError, ValueError:  # only MessagePack can encode it, so its times arrive in UTC
        return types
