"""Delays every sync by the seconds in the file `SYNC_DELAY_FILE`, once that exists."""

import os
import time
from pathlib import Path


def _delayed(sync):
    def call(descriptor):
        path = Path(os.environ["SYNC_DELAY_FILE"])
        if path.exists():
            time.sleep(float(path.read_text() or 0))
        sync(descriptor)

    return call


os.fsync = _delayed(os.fsync)
os.fdatasync = _delayed(os.fdatasync)
