"""Finds the copies of a node's data that Timeball has made by itself, which no erase changes.

None is deleted for an erase, because each may be the only way back. The erase names them instead.
"""

import os
from contextlib import suppress
from pathlib import Path

from timeball.client.messages.backup import BackupDecoder
from timeball.client.runtime.directory_layout import BACKUPS
from timeball.client.store.backup_values import References
from timeball.cluster.archive.interface import DIRECTORY
from timeball.cluster.archive.storage.database import DAMAGED_NAME, FILE_NAME
from timeball.cluster.raft.storage.filesystem import staged_path

UPGRADE_BACKUP = Path(BACKUPS, "before-upgrade.backup")
"""Relative to the directory that has the data directory."""
GROWN_FROM = "grown-from"
"""A file in the data directory, with the path of the `dir:` address that the data came from."""
_PATTERNS = (
    *("before-upgrade.*", "before-restore-*", "before-recovery-*", "before-growth-*"),
    *("unused-*", "restoring-*.tmp"),
)
"""Beside a server's data, `BACKUPS` may also hold the operator's own files."""
_READ_BYTES = 1024 * 1024


def own_copies(data: Path, *, has_archive: bool) -> list[str]:
    """Return the paths of the copies of a data directory that still exist."""
    data = data.resolve()
    homes = [data.parent]
    with suppress(FileNotFoundError):
        homes.append(Path(os.fsdecode((data / GROWN_FROM).read_bytes())))
    paths = [staged_path(data), data / DIRECTORY / DAMAGED_NAME]
    if not has_archive:
        paths.append(data / DIRECTORY / FILE_NAME)
    for backups in [home / BACKUPS for home in homes]:
        for pattern in _PATTERNS:
            paths += sorted(backups.glob(pattern))
    return [str(path) for path in paths if path.exists()]


def values_of_upgrade_backup(data: Path) -> set[bytes]:
    """Return the hashes of the stored values that it needs. A node cannot put them into it."""
    references = References()
    decoder = BackupDecoder(on_frame=references.add)
    # A damaged backup cannot be restored, so it needs nothing.
    with (
        suppress(FileNotFoundError, NotADirectoryError, ValueError),
        (data.parent / UPGRADE_BACKUP).open("rb") as file,
    ):
        while part := file.read(_READ_BYTES):
            decoder.feed(part)
    return references.digests
