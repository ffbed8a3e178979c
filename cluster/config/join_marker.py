"""Remembers, outside the data directory, that a node's cluster has changed its members.

A first node whose file was never updated cannot tell an emptied data directory from a first start,
and would start a second, empty cluster. The marker makes it act as if the file said `join = true`.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from pathlib import Path

from timeball.cluster.config.settings import NodeSettings, Settings

_log = logging.getLogger(__name__)

_TEXT = (
    "This Timeball node shares a cluster with other nodes. While this file exists, the node\n"
    "does not start a new cluster from an empty data directory.\n"
)


class JoinMarker:
    """A file beside the configuration and one beside the data directory; either is enough.

    The configuration's directory is often read-only, and the other may be lost with the disk.
    """

    def __init__(self, settings: Settings, name: str) -> None:
        config, data = settings.path.absolute(), settings.data_dir(name).absolute()
        self._paths = (Path(f"{config}.{name}.join"), Path(f"{data}.join"))

    def found(self) -> list[Path]:
        """Return the files that exist and can be seen."""
        return [path for path in self._paths if os.path.isfile(path)]

    def update(self, nodes: Iterable[NodeSettings]) -> None:
        """Write the files where that is possible, or delete them once the node is alone again."""
        alone = len(list(nodes)) == 1
        for path in self._paths:
            try:
                if alone:
                    path.unlink(missing_ok=True)
                elif not path.exists():
                    path.write_text(_TEXT)
            except OSError as error:
                _log.debug("cannot update %s: %s", path, error)
