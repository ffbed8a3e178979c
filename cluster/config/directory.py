"""The settings of the node behind an address `dir:PATH`: small defaults, and an optional file.

As in `single_node`, the names are those of `timeball init`, so its file can take over the data.
"""

import os
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from timeball.client.runtime.directory_layout import DATA, SCHEME, SETTINGS
from timeball.cluster.config.loader import parse_toml, read_text, settings_of
from timeball.cluster.config.schema import ConfigError
from timeball.cluster.config.settings import Settings

_DEFAULTS: dict[str, dict[str, Any]] = {
    "limits": {},
    "process": {"data_dir": "{node}", "min_free_mib": 64},
    "archive": {"max_bytes": 256 * 1024 * 1024},
}


def given_settings(path: Path) -> dict[str, dict[str, Any]]:
    """Return the tables of a directory's settings file, if it has one. Raises ConfigError."""
    # With `lexists`, a broken link is an error instead of a silent return to the defaults.
    given = parse_toml(read_text(path), path) if os.path.lexists(path) else {}
    for name, table in given.items():
        if name not in _DEFAULTS or not isinstance(table, dict):
            detail = "a directory's settings have only the tables [limits], [process] and [archive]"
            raise ConfigError(path, name, detail)
    if "data_dir" in given.get("process", ()):
        raise ConfigError(path, "process.data_dir", "the data is in this directory; remove the key")
    return given


def directory_settings(directory: str, *, is_current: bool = True) -> Settings:
    """Read a directory's settings. The current one's have relative paths. Raises ConfigError."""
    # The node uses only relative paths, so that it cannot write into a new directory that has taken
    # the name of its own.
    path = Path(SETTINGS) if is_current else Path(directory, SETTINGS)
    given = given_settings(path)
    tables = {name: defaults | given.get(name, {}) for name, defaults in _DEFAULTS.items()}
    node = {"name": DATA, "raft": "127.0.0.1:7101", "http": "127.0.0.1:7001"}  # neither is bound
    settings = settings_of({"name": "timeball", "nodes": [node], **tables}, path)
    nodes = (replace(settings.nodes[0], directory_url=SCHEME + directory),)
    return replace(settings, path=path, has_file=False, nodes=nodes)
