"""The warning about a put that does nothing, because it repeats a schedule that has ended."""

from __future__ import annotations

import functools
import logging


@functools.cache
def warn_of_repeated_put() -> None:
    """Warn once in a process: it may put all its schedules at each start, and mean this result."""
    logging.getLogger("timeball.client").warning(
        "put_schedule has repeated a schedule that has ended, so nothing runs. To begin another "
        "round, call delete_schedule first, or give the schedule a new `start`"
    )
