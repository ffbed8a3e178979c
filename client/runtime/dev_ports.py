"""What `timeball dev` leaves for the programs of its project: its ports, and its worker's mark."""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from timeball._system import users

DEV_DIRECTORY = "timeball-data"
DEV_PORTS_FILE = "ports"
DEV_WORKER_VARIABLE = "_TIMEBALL_DEV"
"""Marks the worker of `timeball dev`. Its value is the `TIMEBALL_URLS` of the user's shell."""


def is_dev_worker() -> bool:
    """Return whether `timeball dev` has started this process."""
    return DEV_WORKER_VARIABLE in os.environ


def is_dev_cluster(urls: Iterable[str], dev_urls: Iterable[str]) -> bool:
    """Return whether an address leads to a node of `timeball dev`."""
    spelled_alike = {url.rstrip("/").replace("//localhost:", "//127.0.0.1:") for url in urls}
    return not spelled_alike.isdisjoint(dev_urls)


def project_urls() -> list[str]:
    """Return the URLs that this user's `timeball dev` has recorded here, or in a parent."""
    with suppress(OSError, ValueError, StopIteration):
        here = Path.cwd()
        data = next(filter(Path.is_dir, (each / DEV_DIRECTORY for each in (here, *here.parents))))
        if users.is_own(data):
            ports = (data / DEV_PORTS_FILE).read_text("ascii").split()
            return [f"http://127.0.0.1:{int(port)}" for port in ports]
    return []
