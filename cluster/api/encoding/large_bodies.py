"""Decodes a large request body without its payloads, results and progress values.

A byte of those can become a Python object of 60 bytes, so 4 MiB decoded at once would stall the
event loop and take hundreds of megabytes. Skipping them is 10 to 20 times as fast. Each is decoded
when its job or report is parsed, and freed before the next.
"""

import functools
import inspect
import math
import operator
import types
from typing import Any, Union, get_args, get_origin

import msgspec
from msgspec.structs import force_setattr

from timeball.client.errors import TooLarge
from timeball.cluster.api.encoding.payloads import UndecodedValue
from timeball.cluster.http.messages import Format

_NULLS = (msgspec.Raw(b"null"), msgspec.Raw(b"\xc0"))
MAX_ITEMS = 250_000
"""Jobs, steps and reports in one body. Their own limits are checked only after decoding."""


class _TooManyItems(Exception):
    """Stops a decoder, which would turn a ValueError into its own error."""


class LargeBodyDecoder:
    """Decodes one message type, leaving each field of type `Any` an `UndecodedValue`."""

    def __init__(self, kind: type[Any], form: Format) -> None:
        self._form = form
        self._items_left = math.inf
        """Finite only while decoding: copying a message calls its `__post_init__` too."""
        decoder: Any = msgspec.json.Decoder if form == "json" else msgspec.msgpack.Decoder
        self._decode = decoder(self._skipping_values(kind)).decode

    def decode(self, body: bytes) -> Any:
        """Decode a body. Raises TooLarge, or the errors of msgspec."""
        self._items_left = MAX_ITEMS
        try:
            return self._decode(body)
        except _TooManyItems:
            detail = f"more than {MAX_ITEMS:,} jobs and steps; split them into several requests"
            raise TooLarge.at("body", detail) from None
        finally:
            self._items_left = math.inf

    def _skipping_values(self, kind: Any) -> Any:
        """Return `kind`, with a subclass in place of each struct that holds a value."""
        if kind is Any:
            return msgspec.Raw
        if isinstance(kind, msgspec.StructMeta):
            return self._subclass(kind)
        origin = get_origin(kind)
        given = get_args(kind)
        if origin is dict and given[1] is Any:  # only a struct can wrap a skipped value
            return kind
        arguments = tuple(self._skipping_values(each) for each in given)
        if arguments == given:
            return kind
        if origin in (Union, types.UnionType):
            return functools.reduce(operator.or_, arguments)
        return origin[arguments]

    def _subclass(self, kind: Any) -> Any:
        parameters = inspect.signature(kind).parameters
        fields = msgspec.structs.fields(kind)
        values = [field.name for field in fields if field.type is Any]
        # Subclasses pass for the declared types, so handlers need no second set of messages.
        for field in fields:
            new_type = self._skipping_values(field.type)
            if new_type is not field.type:
                default = field.default
                if field.default_factory is not msgspec.NODEFAULT:
                    default = msgspec.field(default_factory=field.default_factory)
                kind = msgspec.defstruct(
                    kind.__name__,
                    [(field.name, new_type, default)],
                    bases=(kind,),
                    # A field keeps its position only if this is unchanged.
                    kw_only=parameters[field.name].kind is inspect.Parameter.KEYWORD_ONLY,
                    namespace=self._wrapping(values) if field.type is Any else None,
                )
        return kind

    def _wrapping(self, names: list[str]) -> dict[str, Any]:
        """Return the methods of a struct whose values are in the fields `names`."""

        def wrap_values(message: msgspec.Struct) -> None:
            # A few bytes make an item, so a body could hold millions. Only this hook can count them
            # while they are being decoded.
            self._items_left -= 1
            if self._items_left < 0:
                raise _TooManyItems
            for name in names:
                raw = getattr(message, name)
                # A default is not raw, and neither is the wrapped value of a copied message.
                if type(raw) is msgspec.Raw:
                    # Handlers test `is None` to see whether a value was given, as in a small body.
                    value = None if raw in _NULLS else UndecodedValue(raw, self._form)
                    force_setattr(message, name, value)

        return {"__post_init__": wrap_values}
