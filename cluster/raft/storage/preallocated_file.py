"""A file that is filled with zeros ahead of its data, and so always ends in zeros.

    data | at least MARGIN zeros, up to a multiple of the step size

Data is written over zeros that are already durable. This has three benefits:

- A full disk is detected while zeros are added, when no data is half written.
- Syncing data does not have to commit a new file size or new blocks.
- Truncation is detectable, even between two records: no crash leaves a file without its zeros.

With late allocation (network file systems, thin provisioning) a write can succeed and its sync fail
with ENOSPC. That is harmless for zeros. For data it is always fatal, because the space under it was
already durable.
"""

from __future__ import annotations

from timeball.cluster.raft.errors import DiskFull
from timeball.cluster.raft.storage.filesystem import DiskFile, raising_disk_full

MARGIN = 64
"""The minimum number of zeros after the data. It is longer than a record header."""


def ends_in_zeros(raw: bytes) -> bool:
    """Return whether the content ends with the margin of zeros."""
    return raw.endswith(bytes(MARGIN))


class PreallocatedFile:
    """A file with data up to `end`, followed by zeros."""

    def __init__(self, file: DiskFile, step: int) -> None:
        self._file = file
        self._step = step
        self.end = 0
        self._dirty_end = 0
        """The end of the region that a failed write may have touched."""

    def reserve(self, length: int) -> None:
        """Preallocate space for `length` more bytes. DiskFull changes nothing.

        If the write or its sync runs out of space, the new zeros are removed again; nothing relied
        on them. Any other sync failure must halt the node.
        """
        if not self.lacks(length):
            return
        size = self._file.size()
        target = -(-(self.end + length + MARGIN) // self._step) * self._step
        try:
            with raising_disk_full():
                self._file.append(bytes(target - size))
                self._file.sync()
        except DiskFull:
            self._file.truncate(size)
            raise

    @property
    def size(self) -> int:
        """The size of data and zeros together."""
        return self._file.size()

    def lacks(self, length: int) -> bool:
        """Return whether `length` more bytes need further preallocation."""
        return self._file.size() < self.end + length + MARGIN

    def append(self, data: bytes) -> None:
        """Append data. It is durable after `sync`.

        A copy-on-write file system may still raise DiskFull. `end` is then unchanged, and the next
        append overwrites the partial write.
        """
        self.reserve(len(data))
        end = self.end + len(data)
        self._dirty_end = max(self._dirty_end, end)
        with raising_disk_full():
            self._file.write(self.end, data + bytes(self._dirty_end - end))
        self.end, self._dirty_end = end, 0

    def blank(self, end: int) -> None:
        """Durably overwrite everything after `end` with zeros. A crash may leave part of it."""
        self._file.write(end, bytes(self._file.size() - end))
        self._file.sync()
        self.end = end

    def cut(self, end: int) -> None:
        """Truncate the file at `end`, durably and atomically.

        No zeros follow until the next `append`, so the caller must record the truncation elsewhere.
        """
        self._file.truncate(end)
        self._file.sync()
        self.end = end

    def read(self, offset: int, length: int) -> bytes:
        return self._file.read(offset, length)

    def sync(self) -> None:
        self._file.sync()

    def close(self) -> None:
        self._file.close()
