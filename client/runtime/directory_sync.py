"""Makes the entries of a directory durable."""

from __future__ import annotations

import os
from pathlib import Path


def sync_directory(path: Path) -> None:
    """Keep a power cut from losing a file that was created or renamed in this directory."""
    if hasattr(os, "geteuid"):  # not on Windows, which cannot open a directory
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
