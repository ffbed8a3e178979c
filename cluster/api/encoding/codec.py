"""Content negotiation, and strict encoding and decoding of JSON and MessagePack.

Both formats are decoded from the same typed definitions. Every decode error becomes an
InvalidRequest that names the field; no client input raises anything else.
"""

# Compiled with mypyc.

import functools
import hashlib
import zlib
from collections.abc import Callable
from typing import Any, Final

import msgspec
from mypy_extensions import mypyc_attr

from timeball.client.definitions.canonical import canonical
from timeball.client.errors import InvalidRequest, NotAcceptable, UnsupportedMediaType
from timeball.client.messages import clip
from timeball.cluster.api.encoding.decode_errors import (
    normalize_body,
    syntax_error,
    validation_error,
)
from timeball.cluster.api.encoding.large_bodies import LargeBodyDecoder
from timeball.cluster.api.encoding.payloads import LARGE_BODY_BYTES, MAX_DEPTH, StoredValue
from timeball.cluster.http.messages import Format

CONTENT_TYPES: Final[dict[Format, str]] = {
    "json": "application/json",
    "msgpack": "application/msgpack",
}
PROBLEM_TYPES: dict[Format, str] = {
    "json": "application/problem+json",
    "msgpack": "application/problem+msgpack",
}
_FORMATS: dict[str, Format] = {
    "application/json": "json",
    "application/problem+json": "json",
    "application/msgpack": "msgpack",
    "application/x-msgpack": "msgpack",
    "application/vnd.msgpack": "msgpack",
    "application/problem+msgpack": "msgpack",
}
_crc32: Final = zlib.crc32
_MAP_16: Final = 0xDE
_SHORT_MAPS: Final = [bytes([0x80 + size]) for size in range(16)]
_ANY = ("*/*", "application/*")

_msgpack: Final = msgspec.msgpack.Encoder()
_canonical: Final = msgspec.msgpack.Encoder(order="deterministic")


def _convert(value: StoredValue) -> Any:
    return value.to_json()


_json: Final = msgspec.json.Encoder(enc_hook=_convert)


# --- negotiation -----------------------------------------------------------------------------


@functools.lru_cache(maxsize=64)
def negotiate(accept: str, content_type: str | None) -> tuple[Format | None, Format]:
    """Return the formats of the body and of the response. `content_type` is None without a body.

    Raises NotAcceptable or UnsupportedMediaType.
    """
    answer = response_format(accept, "json")
    if content_type is None:
        return None, answer
    body = body_format(content_type)
    return body, response_format(accept, body)


def body_format(content_type: str) -> Format:
    """Return the format that a Content-Type names. Raises UnsupportedMediaType."""
    form = _FORMATS.get(content_type.partition(";")[0].strip().lower())
    if form is None:
        raise UnsupportedMediaType(
            f"{repr(content_type[:100]) if content_type else 'no content type'}: "
            "send application/json or application/msgpack"
        )
    return form


def response_format(accept: str, default: Format) -> Format:
    """Return the best format that an Accept header allows. Raises NotAcceptable.

    `default` is chosen if the header is empty, and wins ties.
    """
    if not accept.strip():
        return default
    best: Format | None = None
    best_quality = 0.0
    for choice in accept.split(","):
        kind, _, parameters = choice.partition(";")
        kind = kind.strip().lower()
        form = default if kind in _ANY else _FORMATS.get(kind)
        quality = _quality(parameters)
        if form is None or quality == 0:
            continue
        if quality > best_quality or (quality == best_quality and form == default):
            best = form
            best_quality = quality
    if best is None:
        raise NotAcceptable(
            f"{clip(accept, 100)!r}: accept application/json or application/msgpack"
        )
    return best


def _quality(parameters: str) -> float:
    for parameter in parameters.split(";"):
        name, _, value = parameter.partition("=")
        if name.strip().lower() == "q":
            try:
                quality = float(value)
            except ValueError:
                return 0.0
            return quality if 0 <= quality <= 1 else 0.0
    return 1.0


# --- bodies ----------------------------------------------------------------------------------


@mypyc_attr(native_class=False)  # so that a test can see which one a handler calls
class BodyDecoder:
    """Decodes one message type from either format."""

    def __init__(self, kind: Any, default: Any = None) -> None:
        """`default` stands for an empty body. Without it, a body is required."""
        self.kind = kind
        self._default = default
        self._decoders: dict[Format, Callable[[bytes], Any]] = {}
        """Built on first use, in about a millisecond: most nodes never get most requests."""
        self._large: dict[Format, LargeBodyDecoder] = {}

    def decode(self, body: bytes, form: Format | None, retried: bool = False) -> Any:
        """Decode a body; raises InvalidRequest or TooLarge, naming the field at fault."""
        if not body and self._default is not None:
            return self._default
        if form is None or not body:
            raise InvalidRequest.at("body", "this request needs a body")
        try:
            # Decoding all payloads of a large body at once would stall the event loop.
            if len(body) > LARGE_BODY_BYTES:
                if form not in self._large:
                    self._large[form] = LargeBodyDecoder(self.kind, form)
                return self._large[form].decode(body)
            decode = self._decoders.get(form)
            if decode is None:
                decoder: Any = msgspec.json.Decoder if form == "json" else msgspec.msgpack.Decoder
                decode = decoder(self.kind).decode
                self._decoders[form] = decode
            return decode(body)
        except msgspec.DecodeError as error:
            # A byte order mark, or a MessagePack timestamp in a time field, is accepted. Looking
            # for them only after a failure costs valid requests nothing.
            other = normalize_body(body, form, str(error))
            if other != body and not retried:
                return self.decode(other, form, True)
            if isinstance(error, msgspec.ValidationError):
                raise validation_error(error, body, form) from error
            raise syntax_error(form, str(error)) from error
        except RecursionError as error:
            raise InvalidRequest.at("body", f"nested more than {MAX_DEPTH} deep") from error


def encode(message: Any, form: Format) -> bytes:
    """Encode a response message."""
    return _json.encode(message) if form == "json" else _msgpack.encode(message)


def fingerprint(*fields: Any) -> bytes:
    """Hash a request's content, independently of its format and of the order of map keys."""
    # The result is stored and compared with a repeat's, perhaps by another release, so the encoding
    # must not change.
    return hashlib.blake2b(_canonical.encode(fields), digest_size=8).digest()


def canonical_request(request: Any) -> Any:
    """Return a request for `extend_checksum`, in a form that is independent of nested structs."""
    return canonical(request, _canonical.encode)


def extend_checksum(checksum: int, part: Any) -> int:
    """Add a part of a request to its checksum: like `fingerprint`, but faster, and never 0.

    Every create pays for this, and it only has to notice a request id that is reused by mistake.
    """
    encoded = _canonical.encode(part)
    # msgspec sizes a struct's map header for all its fields, including those that it omits. The
    # shortest header keeps stored checksums valid when a request type gains a field.
    if encoded[0] == _MAP_16 and encoded[1] == 0 and encoded[2] < len(_SHORT_MAPS):
        encoded = _SHORT_MAPS[encoded[2]] + encoded[3:]
    # 0 stands for a request without a checksum.
    return _crc32(encoded, checksum) or 1
