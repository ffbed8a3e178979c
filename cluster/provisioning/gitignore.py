"""Keeps a cluster's private keys and its jobs out of a Git repository."""

from __future__ import annotations

import os
from pathlib import Path

from timeball.cluster.config import Settings

_HEADING = b"# Timeball's private keys and data"


def ignore_secrets(settings: Settings) -> None:
    """Add what it lacks to the `.gitignore` beside the configuration. Raises OSError."""
    path = settings.path.with_name(".gitignore")
    present = path.read_bytes() if path.exists() else b""
    patterns = ["*.key", "*.key.old", "*.join", *_data_patterns(settings)]
    missing = [each for each in map(os.fsencode, patterns) if each not in present.splitlines()]
    if missing:
        with path.open("ab") as file:
            if present:  # the user's own last line may lack its end
                file.write(b"\n")
            file.writelines(line + b"\n" for line in (_HEADING, *missing))


def _data_patterns(settings: Settings) -> list[str]:
    template = Path(os.path.normpath(settings.process.data_dir))
    if template.is_absolute() or template.parts[:1] in ((), ("..",)):
        return []
    # A wildcard also covers nodes that are added later, but at the top it would cover everything.
    names = [node.name for node in settings.nodes] if template.parts[0] == "{node}" else ["*"]
    return [f"/{template.as_posix().replace('{node}', name)}/" for name in names]
