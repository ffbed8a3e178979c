"""Encodes and decodes the arguments of a task, and rejects any that would not arrive unchanged.

Arguments travel as JSON-compatible values, and their annotations convert them back. An annotation
such as `Any` or `Sequence[int]` is not specific enough for that: bytes would arrive as a string, a
tuple as a list. So a submit decodes its own arguments and compares them with the originals. Where a
standard type was lost, it adds a *type hint*, ``[type, argument, step, ...]``, which the worker
applies after decoding. Any other difference rejects the submit.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import tzinfo
from typing import Any, Unpack, get_origin

import msgspec
from msgspec import UNSET

from timeball.client.api.job_keywords import CreateKeywords
from timeball.client.definitions.code_digest import LoadedCode
from timeball.client.definitions.sensitive import MASK, Masker
from timeball.client.errors import InvalidRequest
from timeball.client.messages import MAX_STORED_BYTES
from timeball.client.messages.hints import OPTIONS, START_OPTIONS
from timeball.client.messages.validation import explain, suggestion
from timeball.client.runtime.mistakes import warn_of_mistake
from timeball.client.values import surrogates
from timeball.client.values.annotations import signature_of
from timeball.client.values.plain import (
    CODEC_HINT,
    apply_hints,
    convert,
    copy_plain,
    find_hints,
    with_native_types,
)
from timeball.client.values.plain import TypeHint as TypeHint
from timeball.client.values.rewriting import Altered
from timeball.client.values.simple import SimpleArguments
from timeball.client.values.value_types import ANY, ValueType

_OPTIONS_GO = " (job options go in with_options)"
_GOT_VALUE = re.compile(r""", got (?:['"].*|-?[\d.e+-]+)$""", re.DOTALL)


class InvalidArguments(Exception):
    """The payload's arguments do not fit the task. The attempt fails and is retried."""


class Parameters:
    """The parameters of one task. The keywords of `**kwargs` travel like named arguments."""

    def __init__(
        self, function: Callable[..., Any], task: str, sensitive: Sequence[str] | None = ()
    ) -> None:
        """Raises TypeError, naming the parameter, if a job could not call the function."""
        self._task = task
        self.signature = signature_of(function)
        self._named: dict[str, ValueType] = {}
        self._others_name = ""
        self._others: ValueType | None = None
        fields: list[Any] = []
        for name, each in self.signature.parameters.items():
            what = f"parameter {name!r} of task {task!r}"
            if each.kind is each.POSITIONAL_ONLY:
                raise TypeError(
                    f"{what} is positional-only, but jobs pass arguments by name; remove '/'"
                )
            if each.kind is each.VAR_POSITIONAL:
                raise TypeError(f"{what}: jobs pass arguments by name, not as *args; take a list")
            if each.kind is each.VAR_KEYWORD:
                self._others_name, self._others = name, _keyword_type(function, each, what)
            else:
                self._named[name] = kind = ValueType.of(function, each.annotation, what)
                field = (name, kind.kind if kind.needs_only_msgspec else Any)
                fields.append(field + (() if each.default is each.empty else (UNSET,)))
        named = self.signature.parameters.values()
        self.defaults = {x.name: x.default for x in named if x.default is not x.empty}
        self.fixed_costs: set[float] = set()
        """Those of the limits in the task's decorator, which no argument can have given."""
        self.time_zone: str | tzinfo = ""
        """That of the schedule in the task's decorator, for a job that brings none."""
        self.code: LoadedCode | None = None
        """That of the task, by which a replay is judged."""
        self.sensitive = sensitive_names(sensitive, f"task {task!r}")
        for name in self.sensitive:
            if not takes_argument(self.signature, name):
                raise TypeError(
                    f"task {task!r}: {name!r} is listed as sensitive, but the function takes no "
                    f"such argument{suggestion(name, self._named)}"
                )
        self._loaded = [name for name, kind in self._named.items() if not kind.needs_only_msgspec]
        self._needs_only_msgspec = self._others is None and not self._loaded
        kinds = [*self._named.values(), self._others or ANY]
        self._has_records = any(kind.fields.has_records for kind in kinds)
        self._fields = fields
        simple_types = {name: kind.simple_types for name, kind in self._named.items()}
        self.simple = SimpleArguments(self.signature, simple_types)
        self._type = self._define(frozenset())
        self._partial_types = {frozenset[str](): self._type}

    def type_of(self, name: str) -> ValueType:
        """Return the type of a parameter, or of a keyword of `**kwargs`."""
        return self._named.get(name) or self._others or ANY

    def warn_if_method(self) -> None:
        """Warn of a `self` or `cls` that would silently take the first argument of each call."""
        first = next(iter(self._named), "")
        if first in ("self", "cls") and self._named[first].kind is Any:
            warn_of_mistake(
                f"task {self._task!r}: no instance or class is passed to a task, so {first!r} gets "
                "the first argument of each call; remove it, and pass the data that the task "
                "needs, such as an id. If it is an ordinary parameter, annotate it"
            )

    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments of a call by name. Raises TypeError if they do not fit."""
        try:
            sent = self.signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            unknown = () if self._others else sorted(kwargs.keys() - self._named.keys())
            hint = "".join(_option_hint(name) or self._spelling_hint(name) for name in unknown)
            raise TypeError(f"{self._task}: {error}{hint}") from None
        others = sent.pop(self._others_name, {})
        for name in others.keys() & START_OPTIONS:
            if isinstance(others[name], str | None):
                continue
            warn_of_mistake(
                f"{self._task}: {name} is passed to the function, and does not delay the job; "
                f"{START_OPTIONS[name]}, or give the function a parameter of that name"
            )
        return {**sent, **others}

    def _spelling_hint(self, name: str) -> str:
        meant = suggestion(name, self._named)
        return meant and f"; {name!r} is not a parameter{meant}"

    def encode(
        self,
        sent: Mapping[str, Any],
        later: frozenset[str] = frozenset(),
        max_bytes: float = MAX_STORED_BYTES,
    ) -> tuple[dict[str, Any], list[TypeHint]]:
        """Return arguments as they travel, and their type hints. `later` names those left out.

        Raises `InvalidRequest`, naming the argument, for a value that its annotation forbids or
        that would not arrive as it is.
        """
        kind = self._partial_types.get(later) or self._define_partial(later)
        plain: dict[str, Any] = {}
        try:
            for name, value in sent.items():
                try:
                    plain[name] = self.type_of(name).encode(
                        value, f"{self._task}.{name}", max_bytes
                    )
                except Altered as altered:
                    plain[name] = value  # for the mask
                    raise altered.within(name) from None
            decoded = self._convert(plain, kind)
            hints: list[TypeHint] = []
            for name, value in sent.items():
                annotated = self.type_of(name)
                hints += (own := find_hints(name, value, decoded[name], annotated.choices))
                annotated.sort_sets(value, plain[name], own)
            # They must not carry a UUID, say, past the annotation `str`.
            if typed := [hint for hint in hints if self.type_of(str(hint[1])).kind is not Any]:
                self._convert(self._with_own_types(sent, plain, typed), kind)
        except Altered as altered:
            raise InvalidRequest.at(*self._masked(altered, plain)) from None
        return plain, hints

    def _with_own_types(
        self, sent: Mapping[str, Any], plain: Mapping[str, Any], hints: list[TypeHint]
    ) -> dict[str, Any]:
        """Return the arguments with the types that their hints restore. Raises `Altered`."""
        args = dict(plain)
        for name in {str(hint[1]) for hint in hints}:
            types = " ".join([str(hint[0]) for hint in hints if hint[1] == name])
            if surrogates.HINT in types:  # msgspec cannot convert such a string
                continue
            kind, value = self.type_of(name), sent[name]
            try:
                if CODEC_HINT in types or kind.has_dumpers or kind.may_list_arrays:
                    value = kind.adapt(value, strict=True)
            except Altered as altered:
                raise altered.within(name) from None
            args[name] = with_native_types(value, paths=True)
        return args

    def decode(
        self,
        args: dict[str, Any],
        hints: Sequence[TypeHint],
        left_out: frozenset[str] | None = None,
    ) -> dict[str, Any]:
        """Return the function's keyword arguments, except `left_out`. Raises `InvalidArguments`."""
        if hints:  # they change values in place, and `args` may be decoded again
            args = copy_plain(args)
        try:
            values = self._convert(args, self._define_partial(left_out) if left_out else self._type)
        except Altered as altered:
            raise InvalidArguments(": ".join(self._masked(altered, args))) from None
        if self._has_records:
            for name, value in values.items():
                if (check := self.type_of(name).fields).has_records:
                    check.warn(f"the argument {name!r}", args[name], value)
        if hints:
            try:
                apply_hints(values, hints, {name: self.type_of(name).choices for name in values})
            except ValueError as error:
                raise InvalidArguments(f"{self._task}: {error}") from None
        return values

    def _masked(self, error: Altered, args: Mapping[str, Any]) -> tuple[str, str]:
        """Return the full field and the detail of an error, without any sensitive value."""
        field, detail = error.field, error.detail
        if self.sensitive:
            if re.split(r"[.\[]", field)[0] in self.sensitive:
                detail = _GOT_VALUE.sub(f", got {MASK}", detail)
            masker = Masker(self.sensitive, args)
            field, detail = masker.mask(field, short=False), masker.mask(detail)
        return f"{self._task}.{field}", detail

    def _define(self, left_out: frozenset[str]) -> type[msgspec.Struct]:
        return msgspec.defstruct(
            f"{self._task} arguments",
            [field for field in self._fields if field[0] not in left_out],
            kw_only=True,
            forbid_unknown_fields=self._others is None,
        )

    def _define_partial(self, later: frozenset[str]) -> type[msgspec.Struct]:
        named = later.intersection(self._named)  # keywords of **kwargs would grow the cache
        if named not in self._partial_types:
            self._partial_types[named] = self._define(named)
        return self._partial_types[named]

    def _convert(self, args: dict[str, Any], struct: type[msgspec.Struct]) -> dict[str, Any]:
        try:
            decoded = convert(args, struct)
        except msgspec.ValidationError as error:
            field, detail = explain(error, struct, args)
            raise Altered(detail, (field,)) from None
        if self._needs_only_msgspec:
            return {name: getattr(decoded, name) for name in args}
        values = {}
        for name, plain in args.items():
            if name in self._named and name not in self._loaded:
                values[name] = getattr(decoded, name)
            elif kind := self._named.get(name, self._others):
                try:
                    values[name] = kind.decode(plain)
                except ValueError as error:
                    raise Altered(str(error), (name,)) from None
        return values


def _option_hint(name: str) -> str:
    """Return what to add to the error for a keyword that was probably meant as a job option."""
    if name == "headers" or CreateKeywords.__annotations__.keys() & {name, f"{name}_ms"}:
        return f"; for {name}, use with_options({name}=...).enqueue(...)"
    if (hint := OPTIONS.get(name)) is None:
        return ""
    return f"; for {name}, {hint}" + ("" if "with_options" in hint else _OPTIONS_GO)


def sensitive_names(given: object, owner: str) -> tuple[str, ...]:
    """Return the option `sensitive` sorted, so that payloads are equal. Raises TypeError."""
    if given is None:
        return ()
    if isinstance(given, list | tuple | set | frozenset) and all(type(n) is str for n in given):
        return tuple(sorted(set(given)))
    raise TypeError(f'{owner}: sensitive takes a list of names, such as ["card"], got {given!r}')


def takes_argument(signature: inspect.Signature, name: str) -> bool:
    """Return whether a call can have this argument. The name of `**kwargs` itself is none."""
    if (named := signature.parameters.get(name)) is not None:
        return named.kind is not named.VAR_KEYWORD
    others = any(each.kind is each.VAR_KEYWORD for each in signature.parameters.values())
    return others and "." not in name  # which would look like a path into an argument


def _keyword_type(
    function: Callable[..., Any], parameter: inspect.Parameter, what: str
) -> ValueType:
    """Return the type of each keyword of `**kwargs`; `Any` for `Unpack[SomeTypedDict]`."""
    written = parameter.annotation
    unpacks = "Unpack[" in written if isinstance(written, str) else get_origin(written) is Unpack
    return ValueType.of(function, Any if unpacks else written, what)
