"""The error for an invalid configuration."""

from __future__ import annotations

from pathlib import Path


class ConfigError(Exception):
    """The configuration is invalid. The message names the file, the key and the remedy."""

    def __init__(self, path: str | Path, field: str, detail: str) -> None:
        place = f"{field}: " if field else ""
        super().__init__(f"{path}: {place}{detail}")
        self.path = str(path)
        self.field = field
        self.detail = detail
