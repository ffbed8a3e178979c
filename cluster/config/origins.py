"""Validates `allowed_origins` and `allowed_hosts`."""

from __future__ import annotations

import re
from pathlib import Path

from msgspec.structs import replace

from timeball.cluster.config.errors import ConfigError
from timeball.cluster.config.schema import Process

_HOST = r"[a-z0-9_-]+(?:\.[a-z0-9_-]+)*\.?"
_ORIGIN = re.compile(rf"(https?)://({_HOST}|\[[0-9a-f:.]+\])(?::([0-9]{{1,5}}))?/?")
_DEFAULT_PORTS = {"http": 80, "https": 443}
_MAX_PORT = 65_535


def normalize_origins(process: Process, path: Path) -> Process:
    """Return `process` with its origins written as browsers send them. Raises ConfigError."""
    for index, host in enumerate(process.allowed_hosts or ()):
        if not re.fullmatch(_HOST, host.lower()):
            detail = f"{host!r} is not a host name without a port, such as jobs.example.com"
            raise ConfigError(path, f"process.allowed_hosts[{index}]", detail)
    origins = []
    for index, text in enumerate(process.allowed_origins):
        found = _ORIGIN.fullmatch(text.lower())
        if found is None or int(found[3] or 0) > _MAX_PORT:
            detail = f"{text!r} is not an origin, such as https://app.example.com (no path, no *)"
            raise ConfigError(path, f"process.allowed_origins[{index}]", detail)
        scheme, host, port = found.groups()
        default = port is None or int(port) == _DEFAULT_PORTS[scheme]
        origins.append(f"{scheme}://{host}" if default else f"{scheme}://{host}:{int(port)}")
    return replace(process, allowed_origins=tuple(origins))
