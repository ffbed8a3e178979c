"""The metadata file: the node's term, vote and member status, and the directory's owner.

The file is replaced atomically: it is written under a temporary name, synced and renamed, and then
the directory is synced. A vote must not be sent before `save` has returned (Raft, figure 2).
"""

import hashlib
from collections.abc import Iterable, Mapping
from contextlib import closing
from pathlib import Path
from zlib import crc32

import msgspec

from timeball.cluster.raft.errors import Corrupted, Misconfigured
from timeball.cluster.raft.interface import MemberStatus
from timeball.cluster.raft.storage.filesystem import Disk, raising_disk_full

MAGIC = b"TBMETA02"
FILE = "metadata"
_MAX_BYTES = 4096
MAX_INCARNATION = 2**48
"""Upper bound of random incarnation numbers, so that any JSON reader can represent them."""

BLANK: MemberStatus = "blank"
JOINING: MemberStatus = "joining"
VOTER: MemberStatus = "voter"

ORIGIN = ""
"""A key among the founders that is no node's name. Its value is a hash of the state that a restore
wrote. It travels with the founders, so nodes that join later learn it too."""


def cluster_id(cluster: str, members: Iterable[str]) -> str:
    """A hash of the cluster's name and its first members' names.

    Addresses are left out: a member that moves to another host stays the same member.
    """
    hashed = hashlib.sha256(b"timeball cluster")
    for part in [cluster, *sorted(members)]:
        encoded = part.encode()
        hashed.update(len(encoded).to_bytes(4, "big") + encoded)
    return hashed.hexdigest()[:32]


def identity_of(founding: str) -> str:
    """Return the form of a `founding_id` that leaves the cluster, in keys and names of objects."""
    return hashlib.sha256(founding.encode()).hexdigest()[:16]


def founding_id(founders: Mapping[str, int]) -> str:
    """Identify a cluster by its origin, if it was restored, and by the disks that founded it.

    What a node does not know yet is left off the end, so an empty node has the empty id.
    """
    if not founders:
        return ""
    disks = hashlib.sha256(repr(sorted(founders.items())).encode()).hexdigest()[:16]
    if ORIGIN not in founders:
        return disks
    # Restored nodes know their origin before they know each other's disks. The id then is a prefix
    # of the later one, so that they can connect and bootstrap.
    return f"{founders[ORIGIN]:012x}:{disks if len(founders) > 1 else ''}"


def is_restored(founding: str) -> bool:
    """Whether a result of `founding_id` belongs to a cluster that was restored from a backup."""
    return ":" in founding


def foundings_agree(one: str, other: str) -> bool:
    """Whether two results of `founding_id` can belong to the same cluster."""
    # An empty disk agrees with every cluster, so that it can join one.
    return one.startswith(other) or other.startswith(one)


# Fields are stored by position: add new ones at the end, with a default.
class Metadata(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The content of the metadata file."""

    cluster_id: str
    node: str
    term: int = 0
    vote: str | None = None
    standing: MemberStatus = BLANK
    incarnation: int = 0
    """A random id that distinguishes this disk from any other disk of the same node."""
    founders: dict[str, int] = {}
    """The incarnation of each member at the bootstrap, once known; and `ORIGIN`, if restored."""
    acked_index: int = 0
    """The high-water mark: the durable index when this was written. A shorter log has lost data."""
    truncating_from: int = 0
    """The log is being truncated from this index, and no entry has replaced it yet; or 0."""
    added_index: int = 0
    """The log index of the change that added this node; 0 for a first member, or if unknown."""
    removed: bool = False
    """Whether this node has learned that it was removed from the cluster."""


class MetadataStore:
    """Reads and replaces the metadata file of one data directory."""

    def __init__(self, disk: Disk, directory: Path) -> None:
        self._disk = disk
        self._directory = directory
        self._path = directory / FILE

    def load(self, cluster: str, node: str) -> Metadata:
        """Return the stored metadata. In an empty directory, create and save it first.

        Raises:
            Corrupted: The file is invalid, or missing although other files exist.
            Misconfigured: The directory belongs to another node.
        """
        names = self._disk.names(self._directory)
        if FILE not in names:
            # New metadata would forget the term and the vote, so the node could vote twice in a
            # term.
            if any(name.startswith(("journal-", "snapshot-")) for name in names):
                raise Corrupted(self._path, "it is missing, but journal or snapshot files exist")
            fresh = Metadata(cluster, node)
            self.save(fresh)
            return fresh
        with closing(self._disk.open(self._path)) as file:
            raw = file.read(0, _MAX_BYTES)
        stored = self._decode(raw)
        # `Storage.open` checks the cluster's id. Once the members have changed, the stored id need
        # not match the file's, and only the log shows that.
        if stored.node != node:
            raise Misconfigured(
                f"{self._directory} belongs to node {stored.node!r}, this node is {node!r}"
            )
        return stored

    def is_of_removed(self, node: str) -> bool:
        """Whether this is the readable directory of `node`, and it was removed. Changes nothing."""
        try:
            return FILE in self._disk.names(self._directory) and self.load("", node).removed
        except OSError, Corrupted, Misconfigured:
            return False

    def _decode(self, raw: bytes) -> Metadata:
        head = len(MAGIC) + 4
        if raw[: len(MAGIC)] != MAGIC:
            raise Corrupted(self._path, "it has no valid metadata header")
        if crc32(raw[head:]) != int.from_bytes(raw[len(MAGIC) : head], "big"):
            raise Corrupted(self._path, "its checksum does not match")
        try:
            return msgspec.msgpack.decode(raw[head:], type=Metadata)
        except msgspec.MsgspecError as error:
            raise Corrupted(self._path, str(error)) from error

    def save(self, metadata: Metadata) -> None:
        """Replace the file durably; OSError stops the node, DiskFull changes nothing."""
        body = msgspec.msgpack.encode(metadata)
        fresh = self._path.with_suffix(".tmp")
        with raising_disk_full(), closing(self._disk.create(fresh)) as file:
            file.append(MAGIC + crc32(body).to_bytes(4, "big") + body)
            file.sync()
        # From here on even a full disk halts the node, because the new content may be in effect.
        self._disk.replace(fresh, self._path)
        self._disk.sync_directory(self._directory)
