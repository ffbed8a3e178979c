"""Decides from a service's error whether and when an agent or a batch task is retried.

The error is only marked. A framework's own retries and fallbacks, and the task's `except`
clauses, see it first and unchanged. The mark counts if the error then fails the attempt.
"""

import math
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from socket import gaierror
lazy from email.utils import parsedate_to_datetime

from timeball.client.handlers.context import RETRY_AFTER_MARK, NonRetryable, RetryLater
from timeball.client.handlers.outcomes import is_non_retryable, requested_delay_ms

_TRANSIENT_STATUSES = (408, 409, 425, 429)
_ABOUT_CALLER = (401, 402, 403, 404, 405, 407)
"""Statuses that any request would get, whatever it contains."""
_PAUSE_S = 1
_MAX_WAIT_S = 24 * 3_600
"""A header that asks for more is more likely wrong than a quota that lasts so long."""
_NO_CREDIT = 402
_STATUS_OF_CODE = {
    "insufficient_quota": _NO_CREDIT,
    "billing_error": _NO_CREDIT,
    "rate_limit_exceeded": 429,
    "rate_limit_error": 429,
    "throttlingexception": 429,
    "modelratelimiterror": 429,
    "context_length_exceeded": 400,
    "invalid_prompt": 400,
    "invalid_request_error": 400,
    "validationexception": 400,
}
"""The codes of OpenAI, Anthropic and Bedrock for an error inside a stream, whose status is 200.
Also the name of LangChain's class for a rate limit, which need not have a status."""
_MAX_CAUSES = 5


def mark_provider_error(error: BaseException) -> None:
    """Mark an error of the OpenAI, Anthropic, Google or AWS client, or one that it has caused."""
    status, headers = _response_of(error)
    if status is None:
        return
    if status == _NO_CREDIT or is_permanent(status, headers):
        NonRetryable.mark(error)
    else:
        mark_wait(error, _retry_after_s(headers))


def mark_retry_after(error: BaseException) -> None:
    """Mark any error with its response's `Retry-After`, unless the task has chosen a delay."""
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            mark_retry_after(member)
    status, headers = _http_response_of(error)
    if status and not is_permanent(status, headers) and RETRY_AFTER_MARK not in vars(error):
        mark_wait(error, _retry_after_s(headers))


def is_throttled(error: BaseException) -> bool:
    """Return whether an error has a response with status 429."""
    return _http_response_of(error)[0] == 429


def is_unavailable(error: BaseException) -> bool:
    """Return whether an error comes from a failed connection, a failed login or a server error."""
    if isinstance(error, BaseExceptionGroup):
        # A member with another cause may be the fault of one item, so the group proves no outage.
        return all(map(is_unavailable, error.exceptions))
    if (status := _http_response_of(error)[0]) is not None:
        return status == 401 or 500 <= status < 600
    for _ in range(_MAX_CAUSES):
        if isinstance(error, ConnectionError | TimeoutError | gaierror):
            return True
        error = error.__cause__ or error.__context__ or error  # requests raises without `from`
    return False


def rejects_content(error: BaseException) -> bool:
    """Return whether an error has a response that objects to what the request contains."""
    status, headers = _http_response_of(error)
    # A batch takes such an error for the fault of one of its items, and not for an outage.
    return status is not None and is_permanent(status, headers) and status not in _ABOUT_CALLER


def pause_after(error: BaseException) -> timedelta | None:
    """Return how long all who share a quota should wait, if such an error is a 429."""
    status, headers = _response_of(error)
    return as_pause(_retry_after_s(headers)) if status == 429 else None


def as_pause(seconds: float | None) -> timedelta:
    """Return the pause for a 429 that has asked for this time, or for none."""
    is_usable = seconds is not None and math.isfinite(seconds)
    return timedelta(seconds=min(max(seconds or 0, 0), _MAX_WAIT_S) if is_usable else _PAUSE_S)


def _http_response_of(error: BaseException) -> tuple[int | None, dict[str, str]]:
    for each in _with_causes(error):
        with suppress(Exception):  # another library may use these attributes for anything
            status, headers = _own_response_of(each)
            if isinstance(status, int) and 400 <= status < 600:
                return status, {name.lower(): str(value) for name, value in headers.items()}
    return None, {}


def _response_of(error: BaseException) -> tuple[int | None, dict[str, str]]:
    if (response := _http_response_of(error))[0] is not None:
        return response
    # The frameworks keep the code of an error in a stream only in their own error's text.
    causes = _with_causes(error)
    text = " ".join(f"{getattr(x, 'code', '')} {x} {type(x).__mro__}" for x in causes)
    words = set(re.findall(r"\w+", text.lower()))
    return next((status for code, status in _STATUS_OF_CODE.items() if code in words), None), {}


def _with_causes(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(_MAX_CAUSES):
        if error is not None:
            yield error
            error = error.__cause__


def _own_response_of(error: BaseException) -> tuple[object, Mapping[str, str]]:
    if isinstance(own := getattr(error, "status", None), int):  # aiohttp and urllib
        return own, getattr(error, "headers", None) or {}
    response = getattr(error, "response", None)
    code = getattr(error, "code", None)
    if code == "insufficient_quota":  # OpenAI reports it as 429
        return _NO_CREDIT, {}
    if isinstance(response, Mapping):  # AWS
        metadata = response.get("ResponseMetadata", {})
        is_429 = response.get("Error", {}).get("Code") == "ThrottlingException"
        status = 429 if is_429 else metadata.get("HTTPStatusCode")
        # Bedrock reports a failure of the model itself as 424.
        return 502 if status == 424 else status, metadata.get("HTTPHeaders", {})
    headers = getattr(error, "headers", None) or getattr(response, "headers", None) or {}
    if isinstance(code, int) and not hasattr(error, "status_code"):  # Google
        delay = re.search(r"retryDelay\W+([\d.]+)s", str(getattr(error, "details", "")))
        return code, {"retry-after": delay[1], **headers} if delay else headers
    return getattr(error, "status_code", None) or getattr(response, "status_code", None), headers


def is_permanent(status: int, headers: Mapping[str, str]) -> bool:
    """Whether the same request would be rejected again. The headers' names are in lower case."""
    # The clients of OpenAI and Anthropic let this header override the status too.
    if headers.get("x-should-retry") == "true":
        return False
    return 400 <= status < 500 and status not in _TRANSIENT_STATUSES


def mark_wait(error: BaseException, seconds: float | None) -> None:
    """Delay the retry as a provider has asked. Without a usable time, the task's policy applies."""
    if seconds is not None and math.isfinite(seconds) and seconds > 0:
        RetryLater.mark(error, timedelta(seconds=min(seconds, _MAX_WAIT_S)))


def copy_marks(cause: BaseException, error: BaseException) -> None:
    """Keep what a tool has decided about retries, although a framework has wrapped its error."""
    if is_non_retryable(cause):
        NonRetryable.mark(error)
    if (after_ms := requested_delay_ms(cause)) is not None:
        RetryLater.mark(error, timedelta(milliseconds=after_ms))


def _retry_after_s(headers: Mapping[str, str]) -> float | None:
    with suppress(KeyError, ValueError):
        return float(headers["retry-after-ms"]) / 1_000
    with suppress(KeyError, ValueError):
        return float(headers["retry-after"])
    with suppress(KeyError, ValueError, OverflowError):
        text = headers["retry-after"]
        date = parsedate_to_datetime(text)
        return (date.replace(tzinfo=date.tzinfo or UTC) - datetime.now(UTC)).total_seconds()
    return None
