"""Backs a directory up before its feature level rises, which no earlier release can undo."""

import logging
from contextlib import aclosing, closing, suppress

from timeball.cluster.api.endpoints.backup import backup_parts
from timeball.cluster.backup.own_copies import UPGRADE_BACKUP
from timeball.cluster.http.messages import StreamBroken
from timeball.cluster.raft.errors import DiskFull
from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.services.node import Services

_log = logging.getLogger(__name__)

_UNFINISHED = UPGRADE_BACKUP.with_suffix(".tmp")


async def back_up(services: Services) -> str | None:
    """Replace the backup of the previous upgrade. Return the problem, if that fails."""
    try:
        try:
            await _write(services, with_archive=services.archive.status().state != "off")
        except StreamBroken:
            # The archive has failed, or has a gap. That must not keep the level down for ever.
            _log.warning("%s will lack the history of finished jobs", UPGRADE_BACKUP)
            await _write(services, with_archive=False)
    except (OSError, DiskFull) as error:
        with suppress(OSError):
            _UNFINISHED.unlink()
        return (
            f"its data needs an upgrade, but writing {UPGRADE_BACKUP} first has failed: "
            f"{error}. Fix that and start again. Until then the data is unchanged, and the former "
            "release can open it"
        )
    _log.info("wrote %s, at feature level %d", UPGRADE_BACKUP, services.state.level)
    return None


async def _write(services: Services, *, with_archive: bool) -> None:
    disk = RealDisk()
    UPGRADE_BACKUP.parent.mkdir(exist_ok=True)
    with closing(disk.create(_UNFINISHED)) as file:
        async with aclosing(backup_parts(services, with_archive)) as parts:
            async for part in parts:
                file.append(part)
        file.sync()
    disk.replace(_UNFINISHED, UPGRADE_BACKUP)
    # `BACKUPS` may be new too. The path is relative, so this ends at the node's directory.
    for directory in UPGRADE_BACKUP.parents:
        disk.sync_directory(directory)
