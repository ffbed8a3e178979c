"""Warns of a Python that is newer than those on which Timeball's tests have run."""

import functools
import logging
import sys

log = logging.getLogger("timeball.worker")

NEWEST_TESTED = (3, 15)


@functools.cache
def warn_if_untested() -> None:
    """Log the warning, once in a process."""
    if sys.version_info[:2] > NEWEST_TESTED:
        log.warning(
            "this release of Timeball is tested up to Python %d.%d, but runs on %d.%d. Durable "
            "tasks and soft timeouts depend on Python's internals, so test yours, or upgrade "
            "Timeball",
            *NEWEST_TESTED,
            *sys.version_info[:2],
        )
