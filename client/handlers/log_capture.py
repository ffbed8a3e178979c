"""Adds what the application's log handlers write to the output of the attempt that logged it.

The attempt is found through a context variable, so concurrent handlers never see each other's
records. Each log handler gets a last filter that sees the records which it is about to emit. A
record factory adds these filters, so logging may be configured at any time. A log handler of our
own would see what the others drop or mask, and would turn `logging.basicConfig` off.

A record is stored once. If a formatter changes its message or traceback, that text is stored.
"""

import contextlib
import copy
import functools
import logging
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import suppress
from logging.handlers import MemoryHandler, QueueHandler, QueueListener
from typing import Any

from timeball.client.definitions.sensitive import Masker
from timeball.client.handlers.context import CURRENT, ExecutionContext
from timeball.client.handlers.outcomes import mask_traceback
from timeball.client.handlers.thread_maskers import current_masker
from timeball.client.runtime.logs import STANDARD_FIELDS, as_pairs, extra_of
from timeball.client.runtime.stderr_handler import StderrHandler

_PLAIN_EMITTERS = (
    "logging",
    "logging.handlers",
    "_pytest.logging",
    "rich.logging",
    StderrHandler.__module__,
)
"""Modules whose handlers emit what `format` returns. Any other `emit` might mask part of it."""

_tracebacks = logging.Formatter()
_stored = threading.local()
"""`text` is what has been stored of this thread's current record."""


class DefaultHandler(logging.Handler):
    """Marks a handler that Timeball adds where the application has none."""


# The cache makes this run once, so that the record factory is not wrapped again.
@functools.cache
def capture_log_records() -> None:
    """Start capturing in this process. Records that belong to no job are not affected."""
    create = logging.getLogRecordFactory()

    def create_and_prepare(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = create(*args, **kwargs)
        if CURRENT.get(None) is not None or current_masker() is not None:
            _prepare(record)
        return record

    logging.setLogRecordFactory(create_and_prepare)


def log_for(context: ExecutionContext, record: logging.LogRecord) -> None:
    """Log a record that a handler has created in another process."""
    logger = logging.getLogger(record.name)
    previous = CURRENT.set(context)
    try:
        # `Logger.handle` checks no level, and the record factory ran in the other process.
        if logger.isEnabledFor(record.levelno):
            _prepare(record)
            logger.handle(record)
    finally:
        CURRENT.reset(previous)


def application_handlers(record: logging.LogRecord) -> list[logging.Handler]:
    """List the application's handlers that a record reaches, unless a filter drops it."""
    ignored = (DefaultHandler, logging.NullHandler)
    return [handler for handler in _handlers(record) if not isinstance(handler, ignored)]


def has_filters(handler: logging.Handler) -> bool:
    """Whether the application has given a handler any filter."""
    return not all(isinstance(one, _Capture) for one in handler.filters)


def _handlers(record: logging.LogRecord) -> Iterator[logging.Handler]:
    # `getLogger` would create a logger for an unknown name.
    known = logging.root.manager.loggerDict.get(record.name)
    logger: logging.Logger | None = known if isinstance(known, logging.Logger) else logging.root
    found: list[logging.Handler | None] = []
    while logger is not None:
        found += logger.handlers
        logger = logger.parent if logger.propagate else None
    for handler in found or [logging.lastResort]:
        if handler is not None and record.levelno >= handler.level:
            yield handler


def _prepare(record: logging.LogRecord) -> None:
    _stored.text = b""
    if record.name is not None:  # else `makeLogRecord` is about to fill it in
        for handler in _handlers(record):
            if not (handler.filters and isinstance(handler.filters[-1], _Capture)):
                others = [one for one in handler.filters if not isinstance(one, _Capture)]
                # The application's filters come first, so nothing that they drop or mask is stored.
                # The list is replaced, because another thread may be iterating it.
                handler.filters = [*others, _Capture(handler)]


class _Capture:
    """The last filter of a handler. It drops nothing, and masks sensitive arguments."""

    def __init__(self, handler: logging.Handler) -> None:
        self._handler = handler

    def filter(self, record: logging.LogRecord) -> bool:
        context = CURRENT.get(None)
        if (masker := current_masker()) is not None:
            mask_record(masker, record)
        # The worker's own records are masked too, but are not the handler's output.
        if context is not None and not record.name.startswith("timeball."):
            # `logging` reports a record that cannot be formatted.
            with contextlib.suppress(Exception):
                if text := self._render(record).encode("utf-8", "backslashreplace"):
                    earlier = getattr(_stored, "text", b"")
                    _stored.text = text
                    if text != earlier:
                        context.add_output(text, earlier)
        return True

    def _render(self, record: logging.LogRecord) -> str:
        """Return the text to store; "" if it is not known what the application reveals."""
        parts = [record.getMessage()]
        if record.exc_info or record.exc_text:
            parts.append(record.exc_text or _tracebacks.formatException(record.exc_info))  # type: ignore[arg-type]
        handlers = application_handlers(record)
        for handler in handlers:
            for writer in _writers(handler, record):
                if (
                    writer.formatter is not None
                    or type(writer).format is not logging.Handler.format
                ):
                    # `format` changes its record, as by caching `exc_text`, which later handlers
                    # would see.
                    text = writer.format(copy.copy(record))
                    # The formatter has changed a part, perhaps to hide a secret,
                    # so its own text is stored.
                    if not all(part in text for part in parts):
                        return f"{text}\n"
        deciding = handlers if isinstance(self._handler, DefaultHandler) else [self._handler]
        if not all(_emits_plainly(handler, record) for handler in deciding):
            return ""
        if not handlers:  # those of the application may mean to hide these fields
            parts[0] += as_pairs(extra_of(record))
        at = f"{_second(int(record.created))}.{int(record.msecs):03}Z"
        return f"{at} {record.levelname} {record.name}: " + "\n".join(parts) + "\n"


def _writers(handler: logging.Handler, record: logging.LogRecord) -> list[logging.Handler]:
    """Return a handler and those that it passes a record on to."""
    targets: list[logging.Handler] = []
    if isinstance(handler, MemoryHandler) and handler.target is not None:
        targets = [handler.target]
    elif isinstance(handler, QueueHandler):
        # A listener may be unknown to its queue handler, so it is found through its thread.
        for thread in threading.enumerate():
            listener = getattr(getattr(thread, "_target", None), "__self__", None)
            if isinstance(listener, QueueListener) and listener.queue is handler.queue:
                level = record.levelno if listener.respect_handler_level else logging.CRITICAL
                targets += [one for one in listener.handlers if one.level <= level]
    return [handler, *(writer for target in targets for writer in _writers(target, record))]


def _emits_plainly(handler: logging.Handler, record: logging.LogRecord) -> bool:
    *before, last = writers = _writers(handler, record)
    return (
        not isinstance(last, logging.NullHandler | MemoryHandler | QueueHandler)
        and not (before and any(map(has_filters, writers[1:])))  # these run later
        and all(type(writer).emit.__module__ in _PLAIN_EMITTERS for writer in writers)
    )


@functools.lru_cache(maxsize=1)
def _second(epoch_s: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(epoch_s))


def mask_record(masker: Masker, record: logging.LogRecord) -> None:
    """Mask a log record in place. It keeps its arguments, if it can, for the filters to come."""
    try:
        message = record.getMessage()
    except Exception:  # noqa: BLE001 (`logging` reports it, and prints the arguments)
        record.msg, record.args = masker.mask_data((record.msg, record.args))
    else:
        if (masked := masker.mask(message)) != message:
            record.msg, record.args = masker.mask_data((record.msg, record.args))
            # Masking the arguments may not be enough, as when a secret spans two of them.
            if not _has_message(record, masked):
                record.msg = masked
                record.args = ()
    if record.exc_info and record.exc_info[1] is not None:
        with suppress(Exception):  # what a user's exception does when it is rendered
            parts = traceback.format_exception(*record.exc_info)
            if (hidden := mask_traceback(masker, parts)) != parts:
                # A handler could render the unmasked exception again.
                record.exc_info = None
                record.exc_text = "".join(hidden).rstrip("\n")
    if record.exc_text:
        record.exc_text = masker.mask(record.exc_text, short=False)
    for name in vars(record).keys() - STANDARD_FIELDS:
        setattr(record, name, masker.mask_data(getattr(record, name)))


def _has_message(record: logging.LogRecord, expected: str) -> bool:
    try:
        return record.getMessage() == expected
    except Exception:  # noqa: BLE001 (such as a mask for %d)
        return False
