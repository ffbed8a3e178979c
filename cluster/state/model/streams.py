"""The streams of one execution: lists that only grow, or are cut back and grow again.

Ids are never reused, and the items behind a removed one get new ids. A reader that knows its last
id therefore finds how many of its items are left, however much it has missed (decision 0045).

Items are packed into chunks, so a token costs little more than its bytes. A cut takes an id too. A
reader's position is its last id and its length, so a node can also tell that it lags behind the
reader. A reader that starts at the end carries the number of items that it has skipped.

A chunk's *source* names the checkpoint or the call that has written it. When that step has to run
again, its items are removed by that name, so that the stream does not have them twice.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.schema.durable import OWN_PREFIX
from timeball.cluster.state.schema.streams import Chunk, Items, Shared, StreamRecord, StreamsRecord

STREAM_BYTES: Final = 500
"""An empty stream, with its name."""
CHUNK_BYTES: Final = 280
"""A chunk without its data and the characters of its source."""
_MERGED_BYTES: Final = 2_048
"""A chunk takes further items up to this size, so that a lone item costs only its own bytes."""


class Stream:
    """The items of one name."""

    __slots__ = ("chunks", "kept", "last_id", "size")

    def __init__(self, record: StreamRecord | None = None) -> None:
        self.chunks = list(record.chunks) if record else []
        self.kept = record.kept if record else 0
        """The number of chunks that a checkpoint or suspension follows. Others end with a lease."""
        self.last_id = record.last_id if record else 0
        """Each item takes the next id, and so does each removal."""
        self.size = STREAM_BYTES + sum(map(chunk_bytes, self.chunks))

    @property
    def length(self) -> int:
        return self.chunks[-1].end if self.chunks else 0

    def place_after(self, item_id: int) -> int:
        """Return the place of the first chunk that has an item with a higher id."""
        return bisect_left(self.chunks, item_id + 1, key=attrgetter("last_id"))

    def length_at(self, item_id: int) -> int:
        """Return how many of the items have an id up to this one."""
        if (place := self.place_after(item_id)) == len(self.chunks):
            return self.length
        chunk = self.chunks[place]
        return chunk.end - min(chunk.last_id - item_id, chunk.count)

    def append(self, items: Items) -> None:
        # A chunk is removed as a whole. So items join the last one only if it is not kept yet, and
        # has their source. Their ids must also follow its own, with no removal in between.
        last = self.chunks[-1] if len(self.chunks) > self.kept else None
        if (
            last is None
            or (last.source, last.last_id) != (items.source, self.last_id)
            or len(last.data) + len(items.data) > _MERGED_BYTES
        ):
            self._add(items.source, items.count, items.data)
            return
        self.last_id += items.count
        self.size += len(items.data)
        count = last.count + items.count
        end = last.end + items.count
        self.chunks[-1] = Chunk(last.source, count, last.data + items.data, self.last_id, end)

    def _add(self, source: str, count: int, data: bytes) -> None:
        self.last_id += count
        self.chunks.append(Chunk(source, count, data, self.last_id, self.length + count))
        self.size += chunk_bytes(self.chunks[-1])

    def cut(self, place: int) -> list[Chunk]:
        """Remove and return the chunks from this place on."""
        removed = self.chunks[place:]
        del self.chunks[place:]
        self.kept = min(self.kept, place)
        if removed:
            self.last_id += 1
        self.size -= sum(map(chunk_bytes, removed))
        return removed

    def discard(self, is_discarded: Callable[[str], bool], start: int = 0) -> None:
        """Remove the items of some sources, from the chunk at the place `start` on."""
        chunks = enumerate(self.chunks[start:], start)
        places = (place for place, one in chunks if is_discarded(one.source))
        first = next(places, len(self.chunks))
        kept = self.kept
        # Readers know only cuts of the end. So the items that stay are added again, with new ids.
        for place, chunk in enumerate(self.cut(first), first):
            if not is_discarded(chunk.source):
                self._add(chunk.source, chunk.count, chunk.data)
                if place < kept:
                    self.kept += 1

    def align(self, source: str, original: list[Chunk]) -> list[tuple[int, bytes]]:
        """Cut a source's items back to where they agree with another stream's.

        Return the rest of that stream, as the count and data of each chunk.
        """
        # `original` is a child's stream, and this one its parent's copy. The two merge items into
        # chunks differently, so they are compared by their bytes.
        data = b"".join(chunk.data for chunk in original)
        offset = 0
        count = 0
        for place, chunk in enumerate(self.chunks):
            if chunk.source != source:
                continue
            if not data.startswith(chunk.data, offset):
                self.discard(source.__eq__, place)
                break
            offset = offset + len(chunk.data)
            count = count + chunk.count
        rest = []  # `offset` is now the agreeing bytes, counted from the start of each chunk
        for chunk in original:
            if chunk.end > count:
                rest.append((min(chunk.end - count, chunk.count), chunk.data[max(offset, 0) :]))
            offset -= len(chunk.data)
        return rest

    def forget_sources(self, start: int, prefix: str) -> None:
        """Leave the items of sources with this prefix to none, so that no run repeats them."""
        for place, chunk in enumerate(self.chunks[start:], start):
            if chunk.source and chunk.source.startswith(prefix):
                self.chunks[place] = replace(chunk, source="")
                self.size += chunk_bytes(self.chunks[place]) - chunk_bytes(chunk)


class Streams:
    """`ExecutionTable.streams`, which is None until the execution has or shares a stream."""

    __slots__ = ("by_name", "is_full", "last_append", "shared", "stays_full")

    def __init__(self, record: StreamsRecord | None = None) -> None:
        stored = record.by_name if record else {}
        self.by_name = {name: Stream(one) for name, one in stored.items()}
        self.last_append = record.last_append if record else (0, 0)
        """Its token and sequence number."""
        self.is_full = record.is_full if record else False
        """Items were dropped at a limit. So are all later ones, or the streams would have gaps."""
        self.stays_full = record.stays_full if record else False
        """A checkpoint or suspension follows the dropped items, so no run writes them again."""
        self.shared: Shared = record.shared if record else ()
        """The streams whose items the execution's parent gets too."""

    def stored(self) -> StreamsRecord:
        """Return the stored form. Later changes do not affect it."""
        by_name = {
            name: StreamRecord(list(one.chunks), one.kept, one.last_id)
            for name, one in self.by_name.items()
        }
        return StreamsRecord(by_name, self.last_append, self.is_full, self.stays_full, self.shared)

    @property
    def size(self) -> int:
        """The bytes that they are charged for."""
        return STREAM_BYTES * len(self.shared) + sum(one.size for one in self.by_name.values())

    def written(self) -> list[tuple[str, str, int]]:
        """Return how many items each source has in each stream: (source, stream, count)."""
        # A worker gets this with its lease, to learn what earlier runs of each step have written.
        counts: Counter[tuple[str, str]] = Counter()
        for name, stream in self.by_name.items():
            for chunk in stream.chunks:
                counts[chunk.source, name] += chunk.count
        return [(source, name, count) for (source, name), count in counts.items() if source]

    def has_source(self, source: str) -> bool:
        return any(x.source == source for one in self.by_name.values() for x in one.chunks)

    def append(self, items: Items) -> None:
        self.by_name.setdefault(items.stream, Stream()).append(items)

    def discard(self, is_discarded: Callable[[str], bool]) -> None:
        """Remove the items of some sources."""
        for stream in self.by_name.values():
            stream.discard(is_discarded)

    def keep(self) -> None:
        """Let the items so far outlast their lease."""
        # When a lease ends, `is_full` falls back to this. The next run repeats only what came after
        # the last checkpoint, so only items that were dropped since then get another chance.
        self.stays_full = self.is_full
        for stream in self.by_name.values():
            stream.kept = len(stream.chunks)

    def snooze(self) -> None:
        """The next run adds to what the task itself has written since its last checkpoint."""
        for stream in self.by_name.values():
            stream.forget_sources(stream.kept, OWN_PREFIX)

    def restart(self) -> None:
        """The next generation adds to all items, although it uses the same names."""
        self.is_full = False
        for stream in self.by_name.values():
            stream.forget_sources(0, "")


def chunk_bytes(chunk: Chunk | Items) -> int:
    """Return what a chunk is charged for."""
    source = chunk.source
    char_bytes = 1 if source.isascii() else 4  # the most that Python takes for a character
    return CHUNK_BYTES + len(source) * char_bytes + len(chunk.data)
