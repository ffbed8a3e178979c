"""Finds this machine's time zone."""

import os
import time
from pathlib import Path


def local_time_zone() -> str | None:
    """Return the IANA name of this machine's time zone, or None if it cannot be found."""
    setting = os.environ.get("TZ", "").removeprefix(":") or "/etc/localtime"
    if not setting.startswith("/"):
        return setting
    if not Path(setting).exists():  # Unix then uses UTC, but Windows has its own names of zones
        return "UTC" if is_local_time_utc() else None
    target = str(Path(setting).resolve()).replace("/zoneinfo.default/", "/zoneinfo/")  # on macOS
    _, found, name = target.partition("/zoneinfo/")
    return name.removeprefix("posix/").replace("Etc/UTC", "UTC") if found else None


def is_local_time_utc() -> bool:
    """Return whether this machine's clock shows UTC all year, whatever its zone is called."""
    return time.timezone == time.altzone == 0
