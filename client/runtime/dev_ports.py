"""Reads the HTTP ports that `timeball dev` records for the programs of its project."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

DEV_DIRECTORY, DEV_PORTS_FILE = "timeball-data", "ports"


def project_urls() -> list[str]:
    """Return the URLs that this user's `timeball dev` has recorded here, or in a parent."""
    with suppress(OSError, ValueError, StopIteration):
        here = Path.cwd()
        data = next(filter(Path.is_dir, (each / DEV_DIRECTORY for each in (here, *here.parents))))
        if os.name == "posix" and data.stat().st_uid == os.getuid():
            ports = (data / DEV_PORTS_FILE).read_text("ascii").split()
            return [f"http://127.0.0.1:{int(port)}" for port in ports]
    return []
