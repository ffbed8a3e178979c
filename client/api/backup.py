"""Downloads a backup, verifies it, and puts the file in place atomically."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from timeball.client import errors
from timeball.client.api import facts
from timeball.client.api.base import BaseClient
from timeball.client.messages.backup import BACKUP_MEDIA_TYPE, BackupDecoder, BackupInfo
from timeball.client.transport.flow import NoReply
from timeball.client.transport.sse import SILENCE_MS, ResponseStream, open_stream, stream_request

_PATH = "/v1/cluster/backup"
MAX_DOWNLOADS = 3
"""A download that breaks off or fails verification starts again, if possible on another node."""


class BackupCalls(BaseClient):
    """The backup method of `Client`."""

    @facts.reads(one_deadline=False)
    async def backup(
        self,
        path: str | os.PathLike[str],
        *,
        overwrite: bool = False,
        progress: Callable[[int, int], None] | None = None,
        archive: bool | None = None,
    ) -> BackupInfo:
        """Save a backup that contains every write acknowledged before this call.

        The file appears, with mode 0600, only when it is complete and verified. The client's
        `timeout_ms` limits the search for a node, not the download. Writing and syncing the file
        block the calling thread. Needs an admin key if authentication is on.

        Args:
            path: The file to write.
            overwrite: Whether to replace an existing file.
            progress: Called with the number of jobs received and the total number.
            archive: Whether to include the node's archive, which has the dead letters and other
                finished executions that have left memory. Default: if the node keeps one.

        Raises:
            OSError: The file cannot be written; `FileExistsError` if it exists.
            Unavailable: No node has a quorum and a whole archive, or three downloads failed.
            Conflict: `archive` is True, but the node keeps none.
        """
        problem = ""
        with _atomic_file(Path(path), overwrite) as file:
            for _ in range(MAX_DOWNLOADS):
                stream = await self._request_backup(archive)
                url = self._policy.nodes.preferred
                try:
                    received = await _receive(stream, file, progress)
                finally:
                    await stream.close()
                if isinstance(received, BackupInfo):
                    return received
                problem = f"{url}: {received}"
                self._policy.nodes.failed(url, "")
                file.seek(0)
                file.truncate()
            raise errors.Unavailable(
                f"the backup failed {MAX_DOWNLOADS} times, last from {problem}"
            )

    async def _request_backup(self, archive: bool | None) -> ResponseStream:
        """Start a download. The choice is always sent, because releases differ in their default."""

        async def connect(target: str) -> ResponseStream:
            policy = self._policy._replace(breaker=None)  # a backup serves no web request
            limit_ms = min(SILENCE_MS, self.timeout_ms // 2)
            request = stream_request("POST", target, BACKUP_MEDIA_TYPE, limit_ms)
            try:
                return await open_stream(self._transport, policy, request, self.timeout_ms)
            except errors.TimeballError as error:
                if error.http_status != 404:
                    raise
                url = self._policy.nodes.preferred
                raise errors.NotFound(f"{url} has no backup endpoint: upgrade that node") from error

        try:
            return await connect(f"{_PATH}?archive={'false' if archive is False else 'true'}")
        except (errors.Conflict, errors.InvalidRequest):  # the node, or its release, has no archive
            if archive:
                raise
        return await connect(_PATH)


async def _receive(
    stream: ResponseStream, file: IO[bytes], progress: Callable[[int, int], None] | None
) -> BackupInfo | str:
    """Copy a backup into `file`. Return its description, or why it is unusable."""
    decoder = BackupDecoder()
    while not isinstance(part := await stream.read(), NoReply):
        try:
            if not part:
                return decoder.finish()
            decoder.feed(part)
        except ValueError as error:
            return str(error)
        file.write(part)
        if progress is not None and decoder.info is not None:
            progress(decoder.jobs, decoder.info.jobs)
    return f"the download was interrupted ({part.cause})"


@contextmanager
def _atomic_file(path: Path, overwrite: bool) -> Iterator[IO[bytes]]:
    """Yield a file of mode 0600 that durably becomes `path`, unless the block raises."""
    if path.exists() and not path.is_file():
        raise OSError(errno.EINVAL, "Not a regular file", str(path))
    if path.exists() and not overwrite:
        raise FileExistsError(errno.EEXIST, "File exists", str(path))
    path = path.resolve()  # write through a symbolic link instead of replacing it
    import tempfile  # slow to import

    descriptor, partial = tempfile.mkstemp(".partial", f".{path.name[:100]}.", path.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            os.fsync(descriptor)
        Path(partial).replace(path)
    except BaseException:
        Path(partial).unlink(missing_ok=True)
        raise
    if os.name == "posix":
        directory = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)
