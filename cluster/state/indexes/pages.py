"""A sorted map of small records that needs no object for each of them.

A record is a *head* of fixed width, whose leading bytes are its key, and a *tail* of less than
64 KiB. A page has about 128 records in three strings of bytes. A change replaces the page, so
nothing of a removed record stays in memory, and there is nothing to compact.

Where pages begin depends on a node's past. A `PageReader` cuts them anew, so that equal maps give
equal snapshots.
"""

# Compiled with mypyc.

from bisect import bisect_right
from collections.abc import Iterator
from struct import unpack_from
from typing import Final

type StoredPage = tuple[bytes, bytes, bytes]
"""The heads, the tails' lengths in two bytes each, and the tails."""

STORED_RECORDS: Final = 128
"""The records in each page of a snapshot, except the last."""
NO_PAGE: Final = (b"", b"", b"")
"""What a reader returns after a step in which it has mostly passed records that are newer."""
_MAX_READS: Final = 8
_AFTER: Final = b"\xff" * 256
"""With a key before it, this sorts after the key's head, and before the next key."""
_MAX_RECORDS: Final = 192
_MIN_RECORDS: Final = 48


def counted(size: int) -> int:
    """Return what packed bytes count toward the memory budget.

    A node has memory for two budgets, and never holds two states that would need more.
    """
    return size // 2


class _Page:
    """Records in the order of their keys. It never changes. Without tails, `lengths` is empty."""

    __slots__ = ("count", "heads", "lengths", "tails", "width")

    def __init__(self, width: int, heads: bytes, lengths: bytes, tails: bytes) -> None:
        self.width = width
        self.heads = heads
        self.lengths = lengths
        self.tails = tails
        self.count = len(heads) // width

    def head(self, place: int) -> bytes:
        return self.heads[place * self.width : (place + 1) * self.width]

    def tail(self, place: int) -> bytes:
        start = self.tail_bytes(0, place)
        return self.tails[start : start + self.tail_bytes(place, place + 1)]

    def tail_bytes(self, start: int, end: int) -> int:
        """Return the length of the tails from one place up to another."""
        if not self.lengths or start == end:
            return 0
        total: int = sum(unpack_from(f"<{end - start}H", self.lengths, 2 * start))
        return total

    def count_below(self, key: bytes) -> int:
        low = 0
        high = self.count
        if high and self.head(high - 1) < key:
            return high  # ids rise, so most records are appended
        while low < high:
            middle = (low + high) // 2
            if self.head(middle) < key:
                low = middle + 1
            else:
                high = middle
        return low

    def find(self, key: bytes) -> int:
        """Return the place of the record with this key, or -1."""
        offset = self.heads.find(key)
        while offset > 0 and offset % self.width:  # these bytes only look like a key
            offset = self.heads.find(key, offset + 1)
        return offset // self.width

    def part(self, start: int, end: int) -> _Page:
        offset = self.tail_bytes(0, start)
        return _Page(
            self.width,
            self.heads[start * self.width : end * self.width],
            self.lengths[2 * start : 2 * end],
            self.tails[offset : offset + self.tail_bytes(start, end)],
        )

    def followed_by(self, other: _Page) -> _Page:
        heads = self.heads + other.heads
        return _Page(self.width, heads, self.lengths + other.lengths, self.tails + other.tails)

    def with_record(self, head: bytes, tail: bytes | None) -> _Page:
        place = self.count_below(head)
        heads = _spliced(self.heads, place * self.width, 0, head)
        if tail is None:
            return _Page(self.width, heads, b"", b"")
        lengths = _spliced(self.lengths, 2 * place, 0, len(tail).to_bytes(2, "little"))
        offset = len(self.tails) - self.tail_bytes(place, self.count)
        return _Page(self.width, heads, lengths, _spliced(self.tails, offset, 0, tail))

    def without(self, place: int) -> _Page:
        tail_bytes = self.tail_bytes(place, place + 1)
        return _Page(
            self.width,
            _spliced(self.heads, place * self.width, self.width, b""),
            _spliced(self.lengths, 2 * place, 2, b""),
            _spliced(self.tails, self.tail_bytes(0, place), tail_bytes, b""),
        )


def _spliced(data: bytes, offset: int, removed: int, added: bytes) -> bytes:
    return b"".join([data[:offset], added, data[offset + removed :]])


class Pages:
    """Records by key.

    There is always a page, and only an only page may be empty. `bounds[n]` is the lowest key that
    belongs in `pages[n]`, whether or not a record has it.
    """

    def __init__(self, key_width: int, width: int, has_tails: bool = False) -> None:
        self.key_width = key_width
        self.width = width
        self.has_tails = has_tails
        self.count = 0
        self.pages = [_Page(width, b"", b"", b"")]
        self.bounds = [b""]
        self.readers: list[PageReader] = []

    def number_of(self, key: bytes) -> int:
        """Return the number of the page in which a key belongs."""
        return bisect_right(self.bounds, key) - 1

    def get(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Return the head and the tail of a record."""
        page = self.pages[self.number_of(key)]
        place = page.find(key)
        return None if place < 0 else (page.head(place), page.tail(place))

    def add(self, head: bytes, tail: bytes = b"") -> None:
        """Add a record whose key is absent."""
        key = head[: self.key_width]
        for reader in self.readers:
            reader.keep(key, b"")
        number = self.number_of(key)
        self._put(number, self.pages[number].with_record(head, tail if self.has_tails else None))
        self.count += 1

    def pop(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Remove a record if it is there, and return it like `get`."""
        number = self.number_of(key)
        page = self.pages[number]
        place = page.find(key)
        if place < 0:
            return None
        head = page.head(place)
        tail = page.tail(place)
        for reader in self.readers:
            reader.keep(key, head + tail)
        page = page.without(place)
        if page.count < _MIN_RECORDS and len(self.pages) > 1:
            self.pages[number] = page
            number = min(number, len(self.pages) - 2)
            page = self.pages[number].followed_by(self.pages.pop(number + 1))
            del self.bounds[number + 1]
        self._put(number, page)
        self.count -= 1
        return head, tail

    def _put(self, number: int, page: _Page) -> None:
        if page.count <= _MAX_RECORDS:
            self.pages[number] = page
            return
        half = page.count // 2
        self.pages[number] = page.part(0, half)
        self.pages.insert(number + 1, page.part(half, page.count))
        self.bounds.insert(number + 1, page.head(half)[: self.key_width])

    def heads_from(self, start: bytes, limit: int) -> list[bytes]:
        """Return up to `limit` heads whose keys do not sort before `start`, in ascending order."""
        found: list[bytes] = []
        for number in range(self.number_of(start), len(self.pages)):
            page = self.pages[number]
            first = 0 if found else page.count_below(start)
            end = min(page.count, first + limit - len(found))
            found += [page.head(place) for place in range(first, end)]
            if len(found) == limit:
                break
        return found

    def heads_below(self, end: bytes) -> Iterator[bytes]:
        """Yield the heads whose keys sort before `end`, descending. The map must not change."""
        for number in range(self.number_of(end), -1, -1):
            page = self.pages[number]
            for place in range(page.count_below(end) - 1, -1, -1):
                yield page.head(place)

    def count_between(self, start: bytes, end: bytes) -> int:
        """Return how many keys sort from `start` on and before `end`."""
        first = self.number_of(start)
        last = self.number_of(end)
        count = self.pages[last].count_below(end) - self.pages[first].count_below(start)
        for number in range(first, last):
            count += self.pages[number].count
        return count

    def read(self) -> PageReader:
        """Return the pages for a snapshot. Read them to the end, or close the reader."""
        reader = PageReader(self)
        self.readers.append(reader)
        return reader

    def load(self, stored: StoredPage) -> str | None:
        """Append a page of a snapshot, or return why it is invalid.

        It checks the page's frame. A look at each record would take most of a restart.
        """
        heads, lengths, tails = stored
        page = _Page(self.width, heads, lengths, tails)
        if (
            not page.count
            or len(heads) % self.width
            or len(lengths) != (2 * page.count if self.has_tails else 0)
            or len(tails) != page.tail_bytes(0, page.count)
        ):
            return "a page is cut off"
        key = heads[: self.key_width]
        last = self.pages[-1]
        if not self.count:
            self.pages[0] = page
        elif last.count_below(key) == last.count:
            self.pages.append(page)
            self.bounds.append(key)
        else:
            return "a page is out of order"
        self.count += page.count
        return None


class PageReader:
    """An iterator over a map as it was at first, while the map keeps changing.

    It saves the records that change. Keeping the old pages would be simpler, but changes all over
    the map would soon leave it with a second copy of everything.
    """

    def __init__(self, source: Pages) -> None:
        self._source = source
        self._next: bytes | None = b""
        """The lowest key that has yet to be read; None at the end."""
        last = source.pages[-1]
        self._end = last.head(last.count - 1)[: source.key_width] + _AFTER if last.count else b""
        """No key was this high. Most new records are, and so need no saving."""
        self._rest = _Page(source.width, b"", b"", b"")
        """What was read, but not returned yet."""
        self._former = Pages(source.key_width, source.key_width, has_tails=True)
        """The former head and tail for each unread key that has changed; b"" if it was absent."""

    def __iter__(self) -> Iterator[StoredPage]:
        return self

    def __next__(self) -> StoredPage:
        reads = 0
        while self._rest.count < STORED_RECORDS and self._next is not None:
            if reads == _MAX_READS:
                return NO_PAGE
            reads += 1
            self._rest = self._rest.followed_by(self._read_from(self._next))
        rest = self._rest
        if not rest.count:
            self.close()
            raise StopIteration
        count = min(rest.count, STORED_RECORDS)
        page = rest.part(0, count)
        self._rest = rest.part(count, rest.count)
        return page.heads, page.lengths, page.tails

    def close(self) -> None:
        """Stop following the map's changes."""
        if self in self._source.readers:
            self._source.readers.remove(self)

    def keep(self, key: bytes, record: bytes) -> None:
        """Save a record that is about to change, if it has yet to be read."""
        start = self._next
        if start is not None and start <= key < self._end and self._former.get(key) is None:
            self._former.add(key, record)

    def _read_from(self, start: bytes) -> _Page:
        """Return the former records from a key to the end of its page, or a bounded part."""
        source = self._source
        number = source.number_of(start)
        page = source.pages[number]
        end = self._end
        if number + 1 < len(source.bounds):
            end = min(end, source.bounds[number + 1])
        changed = self._former.heads_from(b"", STORED_RECORDS + 1)
        # A drained backlog leaves one page in place of millions of records.
        if len(changed) > STORED_RECORDS and changed[-1] < end:
            end = changed[-1]
        self._next = end if end < self._end else None
        page = page.part(page.count_below(start), page.count_below(end))
        for key in changed:
            if key >= end:
                break
            former = self._former.pop(key)
            assert former is not None
            place = page.find(key)
            if place >= 0:
                page = page.without(place)
            record = former[1]
            if record:
                tail = record[source.width :] if source.has_tails else None
                page = page.with_record(record[: source.width], tail)
        return page
