"""Downloads a backup, verifies it, and puts the file in place atomically."""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from timeball.client import errors
from timeball.client.messages.backup import BACKUP_MEDIA_TYPE, BackupDecoder, BackupInfo
from timeball.client.transport.flow import NoReply, Policy
from timeball.client.transport.sse import (
    SILENCE_MS,
    ResponseStream,
    StreamTransport,
    open_stream,
    stream_request,
)

Progress = Callable[[int, int], None]

_PATH = "/v1/cluster/backup"
MAX_DOWNLOADS = 3
"""A download that breaks off or fails verification starts again, if possible on another node."""


async def download_backup(
    transport: StreamTransport,
    policy: Policy,
    timeout_ms: int,
    path: Path,
    *,
    overwrite: bool,
    progress: Progress | None,
    archive: bool | None = None,
) -> BackupInfo:
    """See `Client.backup`."""
    problem = ""
    with _atomic_file(path, overwrite) as file:
        for _ in range(MAX_DOWNLOADS):
            stream = await _request(transport, policy, timeout_ms, archive)
            url = policy.nodes.preferred
            try:
                received = await _receive(stream, file, progress)
            finally:
                await stream.close()
            if isinstance(received, BackupInfo):
                return received
            problem = f"{url}: {received}"
            policy.nodes.failed(url, "")
            file.seek(0)
            file.truncate()
        raise errors.Unavailable(f"the backup failed {MAX_DOWNLOADS} times, last from {problem}")


async def _request(
    transport: StreamTransport, policy: Policy, timeout_ms: int, archive: bool | None
) -> ResponseStream:
    """Start a download. The choice is always sent, because releases differ in their default."""

    async def connect(target: str) -> ResponseStream:
        limit_ms = min(SILENCE_MS, timeout_ms // 2)
        request = stream_request("POST", target, BACKUP_MEDIA_TYPE, limit_ms)
        try:
            return await open_stream(transport, policy, request, timeout_ms)
        except errors.TimeballError as error:
            if error.http_status != 404:
                raise
            url = policy.nodes.preferred
            raise errors.NotFound(f"{url} has no backup endpoint: upgrade that node") from error

    try:
        return await connect(f"{_PATH}?archive={'false' if archive is False else 'true'}")
    except (errors.Conflict, errors.InvalidRequest):  # the node, or its release, has no archive
        if archive:
            raise
    return await connect(_PATH)


async def _receive(
    stream: ResponseStream, file: IO[bytes], progress: Progress | None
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
