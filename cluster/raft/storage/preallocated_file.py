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

        Any other failure must halt the node.
        """
        if self.lacks(length):
            self._grow_to(-(-(self.end + length + MARGIN) // self._step) * self._step)

    def _grow_to(self, target: int) -> None:
        size = self._file.size()
        with raising_disk_full():
            try:
                self._file.append(bytes(target - size))
                self._file.sync()
            except OSError:
                # Nothing relies on the new blocks yet, and the disk may have any bytes in them.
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
            # The zeros erase the rest of a longer write that failed, which would look like
            # corruption.
            self._file.write(self.end, data + bytes(self._dirty_end - end))
        self.end = end
        self._dirty_end = 0

    def rewrite_end(self, data: bytes, zeros: int) -> None:
        """Durably store `data` before `end`, where it was read, and only zeros after it.

        Only the first `zeros` bytes after `end` must be known to have had durable space. The rest
        is allocated again: if the first write of a block has failed, ext4 may leave it marked as
        unwritten, and read zeros from it. No step changes the data or leaves the file without its
        zeros, so a crash does no harm.
        """
        # Every start calls this. After a failed sync Linux calls the lost pages clean: they can
        # still be read, but only another write stores them.
        size = self._file.size()
        kept = self.end + zeros
        self._overwrite(self.end - len(data), data + bytes(zeros))
        if kept < size:
            self._file.truncate(kept)
            try:
                self._grow_to(size)
            except DiskFull:
                # The node can start without new zeros, but a torn tail must stay removed.
                self._file.sync()

    def _overwrite(self, offset: int, data: bytes) -> None:
        try:
            with raising_disk_full():
                self._file.write(offset, data)
        except DiskFull:
            # A copy-on-write file system needs space for this, but the disk may have the data.
            self._file.sync()
            self._file.drop_cache()
            if self._file.read(offset, len(data)) != data:
                raise
        else:
            self._file.sync()

    def cut(self, end: int) -> None:
        """Truncate the file at `end`, durably and atomically.

        No zeros follow until the next `append`, so the caller must record the truncation elsewhere.
        """
        self._file.truncate(end)
        # Otherwise a power loss could bring back entries that the leader has replaced.
        self._file.sync()
        self.end = end

    def read(self, offset: int, length: int) -> bytes:
        return self._file.read(offset, length)

    def sync(self) -> None:
        self._file.sync()

    def close(self) -> None:
        self._file.close()
