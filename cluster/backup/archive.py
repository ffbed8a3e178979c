"""The archive's part of a backup: its frames, and how they become a restored node's archive.

Each frame is a `Piece` or a `StatisticsPage`, as a peer would receive it.
"""

from collections.abc import AsyncIterator
from contextlib import closing
from functools import partial
from pathlib import Path

import msgspec

from timeball.client.messages.backup import ARCHIVE, BackupInfo
from timeball.cluster.archive import commands
from timeball.cluster.archive.commands import Piece, StatisticsPage
from timeball.cluster.archive.interface import Archive, ArchiveUnavailable
from timeball.cluster.archive.rows import encode, end_of
from timeball.cluster.archive.storage.engine import StorageEngine
from timeball.cluster.backup.source import Readable, read_frames
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.erasures import Erasure

_decode = msgspec.msgpack.Decoder(Piece | StatisticsPage).decode


async def archive_frames(archive: Archive, index: int) -> AsyncIterator[bytes]:
    """Yield the archive up to a log index, and its statistics. Raises ArchiveUnavailable."""
    after = end_of(0)
    while after < end_of(index):
        # A dead letter that is replayed after `index` is in neither the backup's state nor the
        # archive. With `for_backup`, the export fails if it no longer remembers such letters.
        piece = await archive.export(commands.Export(after, end_of(index), for_backup=True))
        assert isinstance(piece, Piece)
        # A "lost" piece is accepted, unlike a gap, because the peers could not supply more of its
        # range.
        if piece.source == "missing" or piece.through == after:
            raise ArchiveUnavailable("the archive has a gap")
        yield encode(piece)
        after = piece.through
    key: commands.CellKey | None = commands.FIRST_CELL
    while key is not None:
        page = await archive.export(commands.ExportStatistics(key))
        assert isinstance(page, StatisticsPage)
        if page.unfit:
            raise ArchiveUnavailable("the archive has a gap")
        yield encode(page)
        key = None if page.last else page.cells[-1][0]


def change_archive(engine: StorageEngine, command: commands.Change) -> commands.Summary:
    """Change an archive that no node has open. Raises ArchiveUnavailable."""
    reply = engine.change(command)
    if isinstance(reply, commands.Failure):
        raise ArchiveUnavailable(reply.detail)
    return reply


def restore_archive(
    file: Readable,
    info: BackupInfo,
    state: StateMachine,
    directory: Path,
    policy: commands.RetentionPolicy,
) -> int:
    """Create an archive that continues with the restored `state`. Return its executions.

    The backup must have been verified. Raises ArchiveUnavailable.
    """
    queues = {
        name: (one.settings.archive_keep_ms, one.settings.archive_max_bytes)
        for name, one in state.configured.items()
        if one.settings.archive_keep_ms or one.settings.archive_max_bytes
    }
    with closing(StorageEngine()) as engine:
        change = partial(change_archive, engine)

        def add(kind: bytes, frame: bytes) -> None:
            if kind != ARCHIVE:
                return
            part = _decode(frame)
            is_page = isinstance(part, StatisticsPage)
            # The writer takes only a page of its own index, and these were exported later.
            change(msgspec.structs.replace(part, index=info.index) if is_page else part)

        change(commands.Open(str(directory), policy))
        end = (info.index, state.log_time_ms)
        change(commands.Write(*end, *end, queues=queues))  # a gap, which the frames fill
        read_frames(file, add)
        # The restore has skipped ahead in the log, over entries that never existed.
        skipping = commands.Write(*end, state.applied_index, state.log_time_ms)
        # The frames were exported after every erasure in the state, so none has to be made again.
        done = [Erasure(state.erasures.index)]
        return change(msgspec.structs.replace(skipping, erasures=done)).executions
