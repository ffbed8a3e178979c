"""Refuses a data directory that a restart or a deploy would delete."""

import os

from timeball._system import files
from timeball.cluster.config.schema import ConfigError
from timeball.cluster.config.settings import Settings
from timeball.cluster.config.single_node import DATA_DIR

DISPOSABLE = "TIMEBALL_DISPOSABLE_DATA"
_IN_MEMORY = "in memory, and lost at the next restart"
_OF_CONTAINER = "in the container's own layer, and lost at the next deploy"
_FATES = {
    "tmpfs": _IN_MEMORY,
    "ramfs": _IN_MEMORY,
    "overlay": _OF_CONTAINER,
    "fuse.fuse-overlayfs": _OF_CONTAINER,
    "aufs": _OF_CONTAINER,
}
"""By the type of the file system."""


def require_persistent_disk(settings: Settings, name: str) -> None:
    """Raise ConfigError if a node would acknowledge jobs that its file system does not keep."""
    # `timeball dev` and test clusters have a file with nodes on loopback, often in a container.
    is_local = settings.has_file and settings.node(name).http_bind.is_loopback
    if is_local or os.environ.get(DISPOSABLE) == "1":
        return
    directory = settings.data_dir(name)
    kind = files.file_system_type(directory)
    if kind in _FATES:
        detail = (
            f"the jobs in {directory} would be {_FATES[kind]} (its file system is {kind}); name a "
            f"directory on a persistent volume, or, for a test, set {DISPOSABLE}=1"
        )
        key = "process.data_dir" if settings.has_file else DATA_DIR
        raise ConfigError(settings.path, key, detail)
