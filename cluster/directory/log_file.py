"""The log of a directory's node: two files of a bounded size."""

import faulthandler
import logging
import os
from contextlib import suppress
from logging.handlers import RotatingFileHandler

from timeball._system import files
from timeball.client.runtime.directory_layout import LOG
from timeball.client.runtime.logs import formatter

MAX_BYTES = 1024 * 1024


class _LogFile(RotatingFileHandler):
    def __init__(self) -> None:
        super().__init__(LOG, maxBytes=MAX_BYTES, backupCount=1, encoding="utf-8", delay=True)
        self.baseFilename = LOG  # relative, like all paths of this node
        _redirect_stderr()

    def rotate(self, source: str, dest: str) -> None:
        with suppress(PermissionError):  # on Windows a viewer has it open; the next record retries
            super().rotate(source, dest)

    def doRollover(self) -> None:  # noqa: N802
        super().doRollover()
        _redirect_stderr()


def _redirect_stderr() -> None:
    with open(LOG, "ab", opener=files.open_descriptor) as file:
        # A crash writes to descriptor 2, not through `logging`. So that must follow each rollover.
        os.dup2(file.fileno(), 2)


def log_to_file() -> None:
    """Send log records, warnings and the traceback of a crash to the file. Raises OSError."""
    handler = _LogFile()
    handler.setFormatter(formatter("text"))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    logging.captureWarnings(True)
    faulthandler.enable(2)
