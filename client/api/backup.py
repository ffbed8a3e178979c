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
from timeball.client.transport.failover import Attempts
from timeball.client.transport.flow import NoReply, Policy, Reply, Send, classify, pausing
from timeball.client.transport.sse import SILENCE_MS, ResponseStream, StreamTransport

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
            url, stream = await _request(transport, policy, timeout_ms, archive)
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
) -> tuple[str, ResponseStream]:
    """Start a download. The choice is always sent, because releases differ in their default."""
    choice = "false" if archive is False else "true"
    try:
        return await _connect(transport, policy, timeout_ms, f"{_PATH}?archive={choice}")
    except (errors.Conflict, errors.InvalidRequest):  # the node, or its release, has no archive
        if archive:
            raise
    return await _connect(transport, policy, timeout_ms, _PATH)


async def _connect(
    transport: StreamTransport, policy: Policy, timeout_ms: int, target: str
) -> tuple[str, ResponseStream]:
    """Find a node that serves a backup, within `timeout_ms`."""
    deadline_ms = policy.now_ms() + timeout_ms
    attempts = Attempts(policy.nodes, policy.backoff, policy.rng, deadline_ms)
    headers = {"Accept": f"{BACKUP_MEDIA_TYPE}, application/problem+json"}
    if policy.authorization is not None:
        headers["Authorization"] = policy.authorization
    while True:
        url = attempts.url
        limit_ms = max(1, min(SILENCE_MS, timeout_ms // 2, deadline_ms - policy.now_ms()))
        opened = await transport.open(Send(url, "POST", target, headers, None, limit_ms))
        if not isinstance(opened, Reply | NoReply):
            attempts.succeeded()
            return url, opened
        failure, error = classify(opened, url)
        if isinstance(opened, Reply) and opened.status == 404:
            raise errors.NotFound(f"{url} has no backup endpoint: upgrade that node") from error
        retry = failure and attempts.after(
            failure, policy.now_ms(), retry_after_ms=error.retry_after_ms, leader=error.leader
        )
        if retry is None:
            raise error
        if retry.pause_ms:
            await transport.drive(pausing(retry.pause_ms))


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
