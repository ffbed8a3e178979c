"""What a worker program logs: its start-up banner, and one line per failure."""

import logging
import re
from collections.abc import Mapping, Sequence
from typing import Any

from timeball.client.handlers.log_capture import DefaultHandler, application_handlers, has_filters
from timeball.client.handlers.run_hooks import STORED
from timeball.client.messages.validation import suggestion
from timeball.client.runtime.logs import (
    LogFormat,
    enable_own_loggers,
    flush_each_printed_line,
    formatter,
)
from timeball.client.runtime.release import VERSION
from timeball.client.runtime.stderr_handler import StderrHandler
from timeball.client.tasks import Task
from timeball.client.worker.hosting.locations import innermost, location_of_error

log = logging.getLogger("timeball.worker")

_TRACEBACK = "\nTraceback (most recent call last):"
_FRAME = re.compile(r'^  File "(.+)", line (\d+)', re.MULTILINE)


class _Console(DefaultHandler, StderrHandler):
    """Writes to standard error what no stream or file of the application gets."""

    def filter(self, record: logging.LogRecord) -> Any:
        # A handler with a filter may drop the record, so it is written here too rather than lost.
        streams = [x for x in application_handlers(record) if isinstance(x, logging.StreamHandler)]
        return all(map(has_filters, streams)) and super().filter(record)


def configure_logging(log_format: LogFormat, level: str, tracebacks: bool) -> None:
    """Log to standard error, unless the program has configured logging itself.

    Until `settle_logging`, the root logger has no handler, so `logging.basicConfig` still works.
    """
    if not logging.root.handlers:
        logging.root.setLevel(level.upper())
        logging.lastResort = console = _Console()
        console.setFormatter(formatter(log_format))
    if log_format == "text" and not tracebacks:
        log.addFilter(_without_traceback)
    else:
        log.removeFilter(_without_traceback)  # of an earlier worker of this program
    flush_each_printed_line()


def settle_logging() -> None:
    """Fill in what the application has not configured, now that it has started."""
    enable_own_loggers()
    if isinstance(console := logging.lastResort, _Console):
        logging.captureWarnings(True)
        for handler in logging.root.handlers:
            if _is_unconfigured(handler):
                handler.setFormatter(console.formatter)
        if not logging.root.handlers:
            logging.root.addHandler(console)


def _is_unconfigured(handler: logging.Handler) -> bool:
    """Whether it has the format of `basicConfig()`, which even `logging.info` calls."""
    used = handler.formatter
    return type(used) is logging.Formatter and used._fmt == logging.BASIC_FORMAT


def log_banner(
    urls: Sequence[str], tasks: Sequence[Task[..., Any]], concurrency: Mapping[str, int]
) -> None:
    """Log the cluster, and each queue with its tasks."""
    enable_own_loggers()
    log.info("timeball %s, cluster %s", VERSION, ", ".join(urls))
    for queue, slots in sorted(concurrency.items()):
        names = sorted(task.name for task in tasks if task.queue == queue)
        log.info("queue %r, %d at a time: %s", queue, slots, ", ".join(names))
        own = {task.declared_options.get("queue", "default") for task in tasks}
        if queue not in own and not any(x.is_declared for x in tasks if x.queue == queue):
            text = "no task names queue %r, so it gets only the jobs that callers send there%s"
            log.info(text, queue, suggestion(queue, own))


def _without_traceback(record: logging.LogRecord) -> bool:
    """Replace a traceback with the line that raised, if the attempt stores the whole traceback."""
    # Only a failed attempt's record has these keys. Any other traceback exists nowhere else.
    if not STORED.keys() <= vars(record).keys():
        return True
    # The traceback of a task's own process arrives as text within the message.
    message, _, remote = record.getMessage().partition(_TRACEBACK)
    if record.exc_info and record.exc_info[1] is not None:
        where = location_of_error(record.exc_info[1])
    else:
        where = innermost([(path, int(line)) for path, line in _FRAME.findall(remote)])
    if where:
        record.msg = f"{message} (at {where})"
        record.args = None
        record.exc_info = None
    return True
