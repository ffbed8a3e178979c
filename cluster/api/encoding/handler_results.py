"""What a handler returns, and the request and response headers that Timeball defines.

A preference is optional: the node ignores one that it cannot parse or has no capacity for. Only a
response that honours a preference has the header `APPLIED`.
"""

# Compiled with mypyc.

import re
from collections.abc import Awaitable, Callable
from functools import lru_cache
from typing import Any, Final

from msgspec import Struct
from mypy_extensions import mypyc_attr

from timeball.client.errors import InvalidRequest
from timeball.client.messages import MAX_BODY_BYTES
from timeball.client.messages.worker import MAX_WORKER_APPS
from timeball.cluster.http.interface import RequestRules
from timeball.cluster.http.messages import Request, Response
from timeball.cluster.runtime.inline_future import InlineFuture

APPLIED: Final = "Preference-Applied"
MAX_WAIT_S: Final = 60
MINIMAL: Final = "return=minimal"
STREAM_HEADERS: Final = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
"""Or nginx would delay events, and pause a backup for as long as its client needs for 1 GiB."""


class HandlerResult:
    """A message that has yet to be encoded in the negotiated format, with status and headers."""

    def __init__(
        self,
        message: Any,
        status: int = 200,
        headers: dict[str, str] | None = None,
        undelivered: Callable[[], None] | None = None,
    ) -> None:
        """`undelivered` is called if the response did not reach the client."""
        self.message = message
        self.status = status
        self.headers = {} if headers is None else headers
        self.undelivered = undelivered


@mypyc_attr(allow_interpreted_subclasses=True)
class Deferred:
    """What a handler returns if it waits for exactly one future. It needs no coroutine."""

    def __init__(self, future: InlineFuture[Any]) -> None:
        self.future = future

    def finish(self) -> HandlerResult:
        """Run the rest of the handler, once the future has settled. Raises as a handler does."""
        raise NotImplementedError


Answer = Struct | HandlerResult | Response
"""What a handler returns. A message alone is a response with status 200."""
Handler = Callable[[Request], Deferred | Awaitable[Answer]]


async def respond(handler: Handler, request: Request) -> HandlerResult | Response:
    """Run a handler that is a coroutine, as those of reads and administrative writes are."""
    begun = handler(request)
    assert not isinstance(begun, Deferred), "the handler must be a coroutine"
    return as_result(await begun)


def as_result(answer: Answer) -> HandlerResult | Response:
    """Give a message alone its status."""
    return answer if isinstance(answer, (HandlerResult, Response)) else HandlerResult(answer)


AUTHORIZATION: Final = "authorization"
IDEMPOTENT: Final = "Timeball-Idempotent"
IDEMPOTENCY_KEY: Final = "idempotency-key"
REQUEST_ID: Final = "timeball-request-id"
MAX_REQUEST_ID: Final = 64
APPLIED_INDEX: Final = "Timeball-Applied-Index"
HOPS = "Timeball-Hops"
FORWARD_ID: Final = "timeball-forward-id"
"""Names one forwarded claim request, so that its follower can withdraw it without its repeats."""
STORE_BARRIER: Final = "timeball-store-barrier"
MAX_KEY: Final = 255
# The parser refuses two values of a single header, and limits the size of the short ones, which
# cost time to interpret. Its cache of parsed heads ignores the values of the varying ones.
REQUEST_RULES: Final = RequestRules(
    max_body_bytes=MAX_BODY_BYTES,
    single_headers=frozenset(
        {"content-type", "last-event-id", AUTHORIZATION, IDEMPOTENCY_KEY, REQUEST_ID}
    ),
    short_headers=frozenset(
        {"accept", "content-type", "prefer", "if-match", "if-none-match", "last-event-id"}
        | {"host", "x-forwarded-host", "origin", "access-control-request-headers"}
        | {IDEMPOTENCY_KEY, REQUEST_ID, FORWARD_ID, STORE_BARRIER}
    ),
    varying_headers=(REQUEST_ID, IDEMPOTENCY_KEY),
)
_QUOTED: Final = re.compile(r'"((?:[^"\\]|\\["\\])*)"(?:; *[a-z*].*)?')
"""A structured field string (RFC 8941, section 3.3.3); parameters after it are ignored."""
_ESCAPED: Final = re.compile(r"\\(.)")


def parse_idempotency_key(request: Request, in_body: str | None) -> str:
    """Return the Idempotency-Key header, quoted or bare, or "". Raises InvalidRequest."""
    value = request.headers.get(IDEMPOTENCY_KEY)
    if value is None:
        return ""
    if value.startswith('"') and (quoted := _QUOTED.fullmatch(value)) is not None:
        value = _ESCAPED.sub(r"\1", quoted[1])
    key = _checked(IDEMPOTENCY_KEY, value, MAX_KEY)
    if in_body not in (None, key):
        detail = "differs from the Idempotency-Key header: send only one of them"
        raise InvalidRequest.at("idempotency_key", detail)
    return key


def _checked(name: str, value: str, max_length: int) -> str:
    if not 1 <= len(value) <= max_length:
        raise InvalidRequest.at(name, f"expected 1 to {max_length} characters")
    if not value.isprintable():  # what is not UTF-8 arrives as lone surrogates, not printable
        raise InvalidRequest.at(name, "expected printable characters, in UTF-8")
    return value


def parse_request_id(request: Request, field: str | None = None) -> str:
    """Return the request id, or "" if there is none. Raises InvalidRequest.

    An id in the body (`field`) takes precedence, because a follower adds its own header to a claim
    without reading the body. The header is validated anyway.
    """
    value = request.headers.get(REQUEST_ID)
    header = "" if value is None else _checked(REQUEST_ID, value, MAX_REQUEST_ID)
    return field or header


# --- the Prefer header (RFC 7240) --------------------------------------------------------------


def preferred_wait_s(prefer: str) -> int:
    """Return the wait that the client requests, at most `MAX_WAIT_S`; 0 if absent or invalid."""
    return min(_number(_preferred(prefer, "wait")), MAX_WAIT_S)


def preferred_asker(request: Request) -> tuple[str, int]:
    """Return the execution id and the token of the task that sends a request; else token 0."""
    execution_id, _, token = preference(request, "asker").partition(".")
    is_valid = token.isascii() and token.isdigit() and len(token) < 19
    return execution_id, int(token) if is_valid else 0


def prefers(request: Request, name: str, value: str) -> bool:
    """Return whether a request has the preference `name=value`, which its endpoint describes."""
    return preference(request, name) == value


def preference(request: Request, name: str) -> str:
    """Return the value of a request's preference; "" if it has none."""
    return _preferred(request.headers.get("prefer", ""), name)


def prefers_minimal(request: Request) -> bool:
    """Return whether the client wants a batch response to list only the items that failed."""
    prefer = request.headers.get("prefer")
    return prefer is not None and _preferred(prefer, "return") == "minimal"


def asks_for_sensitive(request: Request) -> bool:
    """Return whether the client of a single job asks for its sensitive arguments."""
    return prefers(request, "sensitive", "shown")


class ClaimPreferences:
    """What a worker asks for in a claim; see `ClaimRequest`."""

    def __init__(self, prefer: str) -> None:
        self.prefetch: Final = _preferred(prefer, "lease") == "reserved"
        # Only a reserved lease can wait in the worker without its attempt having started.
        self.ahead: Final = self.prefetch and _preferred(prefer, "delivery") == "ahead"
        self.share: Final = _number(_preferred(prefer, "share"))
        self.loads_values: Final = _preferred(prefer, "values") == "stored"
        self.batches: Final = _preferred(prefer, "batches") == "whole"
        self.code: Final = _preferred(prefer, "code")[:32]
        apps = _preferred(prefer, "apps").split("+")[:MAX_WORKER_APPS]
        self.apps: Final = frozenset([app[:64] for app in apps if app.isascii() and app])


# A worker repeats the same header in every request. The result is shared, so it is read-only.
@lru_cache(maxsize=64)
def claim_preferences(prefer: str) -> ClaimPreferences:
    """Parse the header of a claim or of another request of a worker."""
    return ClaimPreferences(prefer)


def loads_values(request: Request) -> bool:
    """Return whether the client accepts references to the object store."""
    return claim_preferences(request.headers.get("prefer", "")).loads_values


def _number(text: str) -> int:
    # `isdigit` alone accepts characters such as "²", which `int` rejects.
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 9 else 0


def _preferred(prefer: str, wanted: str) -> str:
    """Return a preference's value, or "" if it has none. If repeated, the first one counts."""
    for preference in prefer.split(","):
        name, _, value = preference.partition(";")[0].partition("=")
        if name.strip().lower() == wanted:
            return value.strip().strip('"')
    return ""
