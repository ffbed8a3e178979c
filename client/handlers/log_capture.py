"""Adds each log record to the output of the attempt whose handler wrote it.

The attempt is found through a context variable, so concurrent handlers never see each other's
records. The capture wraps `Logger.callHandlers` instead of adding a handler to the root logger. A
handler would miss loggers that do not propagate, turn `logging.basicConfig` and the fallback to
standard error off, and be removed by `dictConfig`. Levels and loggers' filters apply as usual.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import time

from timeball.client.handlers.context import CURRENT

_tracebacks = logging.Formatter()


@functools.cache
def capture_log_records() -> None:
    """Start capturing in this process. Records outside a handler are not affected."""
    call_handlers = logging.Logger.callHandlers

    @functools.wraps(call_handlers)
    def call_and_capture(self: logging.Logger, record: logging.LogRecord) -> None:
        call_handlers(self, record)  # first, because a handler's filter may redact the record
        context = CURRENT.get(None)
        if context is not None and not self.name.startswith("timeball."):
            # `logging` has already reported a record that cannot be formatted.
            with contextlib.suppress(Exception):
                context.add_output(_format(record).encode("utf-8", "backslashreplace"))

    logging.Logger.callHandlers = call_and_capture  # type: ignore[method-assign]


def _format(record: logging.LogRecord) -> str:
    text = record.getMessage()
    if record.exc_info:
        text = f"{text}\n{record.exc_text or _tracebacks.formatException(record.exc_info)}"
    at = f"{_second(int(record.created))}.{int(record.msecs):03}Z"
    return f"{at} {record.levelname} {record.name}: {text}\n"


@functools.lru_cache(maxsize=1)
def _second(epoch_s: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(epoch_s))
