"""Decides which of a replay's own writes repeat the items that earlier runs have stored.

Neither the content nor the count can decide that alone. A repeat may differ, because it has a
timestamp, and a task that relays the output of its functions does not repeat the output of those
that the replay skips. A write is *live* if a checkpoint's function has begun since the writer's
latest durable call, so that it may be such output.

    the write   equals a stored item                 differs from them
    not live    a repeat                             stands in for a stored item, if one is left
    live        a repeat, unless its branch then     new
                departs from the stored items

Items in doubt are held back, and written if they turn out to be new.
"""

import struct
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from itertools import chain
from zlib import crc32


class Repeats:
    """The items of one source of the task itself, in one stream."""

    def __init__(self, digests: str = "") -> None:
        """`digests` has the CRC-32 of each stored item, as the cluster sends them."""
        self._digests = [digest for (digest,) in struct.iter_unpack(">I", bytes.fromhex(digests))]
        self.rewind()

    def rewind(self) -> None:
        """Begin a replay of all items so far."""
        # This runs again when middleware calls the handler again within one lease.
        self._places: defaultdict[int, list[int]] = defaultdict(list)
        """Those of the stored items that no write has matched, by digest."""
        for place, digest in enumerate(self._digests):
            self._places[digest].append(place)
        self._unmatched = len(self._digests)
        self._next_place: dict[object, int] = {}
        """A live write matches only items after the one that its branch has matched last."""
        self._doubtful: dict[object, list[bytes]] = {}
        """The live writes of each branch that have matched."""
        self.stand_ins: list[bytes] = []
        self._has_departed = False

    def new_items(
        self, item: bytes, branch: object, is_live: bool, earlier: Iterable[bytes] = ()
    ) -> list[bytes]:
        """Return what to append because of a write: nothing, or items that were held, or itself.

        `earlier` are the forms in which an earlier release may have stored the item.
        """
        if not self._unmatched:
            return self._added([item])
        if any(self._match(form, branch, is_live) for form in chain([item], earlier)):
            if is_live:
                self._doubtful.setdefault(branch, []).append(item)
        elif is_live or self._has_departed:
            # The branch has left the stored items, so its later live writes must
            # match none of them.
            self._next_place[branch] = len(self._digests)
            return self._added([*self._doubtful.pop(branch, ()), item])
        else:
            self.stand_ins.append(item)
        # More stand-ins than stored items cannot all be repeats, so they are written as new.
        if len(self.stand_ins) <= self._unmatched:
            return []
        items = self.stand_ins
        self.stand_ins = []
        self._has_departed = True
        return self._added(items)

    def dropped_branches(self) -> set[object]:
        """At the end of a replay: the branches whose live writes count as repeats."""
        return set(self._doubtful) if self._unmatched <= len(self.stand_ins) else set()

    def last_items(self) -> list[bytes]:
        """At the end of a replay: live writes that match only some stored items are new."""
        doubtful = self._doubtful
        self._doubtful = {}
        if self._unmatched <= len(self.stand_ins):
            return []
        return self._added([item for items in doubtful.values() for item in items])

    def _match(self, item: bytes, branch: object, is_live: bool) -> bool:
        places = self._places.get(crc32(item), [])
        found = bisect_left(places, self._next_place.get(branch, 0) if is_live else 0)
        if found == len(places):
            return False
        self._next_place[branch] = places.pop(found) + 1
        self._unmatched -= 1
        return True

    def _added(self, items: list[bytes]) -> list[bytes]:
        self._digests += map(crc32, items)
        return items
