"""Finds the sets of required tags that the tags of a claim satisfy."""

# Compiled with mypyc.

from collections.abc import Iterator
from typing import Final

type SortedTags = tuple[str, ...]
type Tasks = frozenset[str] | None
"""The tasks that a claim names; None if it takes any."""

NOTHING: Final[frozenset[str]] = frozenset()


class TagSets:
    """Sets of tags, as a trie of their sorted tags.

    A search follows only the offered tags, so a set that an offer does not satisfy costs it
    nothing. With the sets (eu, gpu) and (us,), the offer {eu, ssd} looks up (eu,), (ssd,) and
    (eu, ssd), however many sets begin with other tags.
    """

    def __init__(self) -> None:
        self._sets: set[SortedTags] = set()
        self._prefixes: dict[SortedTags, int] = {}  # how many sets begin with each
        self._tags: dict[str, int] = {}  # how many sets have each
        self.lookups = 0
        """Counts the work of searches. A caller that bounds its work reads and resets it."""

    def add(self, tags: SortedTags) -> None:
        """Add a set that is not here yet."""
        self._sets.add(tags)
        self._count(tags, 1)

    def remove(self, tags: SortedTags) -> None:
        self._sets.remove(tags)
        self._count(tags, -1)

    def relevant(self, offered: frozenset[str]) -> frozenset[str]:
        """Return those of the offered tags that some set has."""
        # Workers may offer tags of their own, such as a host name. Without the unused ones, they
        # share one reader of the ready queue, and searches are shorter.
        if not offered or not self._tags:
            return NOTHING
        return frozenset([tag for tag in offered if tag in self._tags])

    def satisfied_by(self, offered: frozenset[str]) -> Iterator[SortedTags]:
        """Yield the sets whose tags are all offered."""
        # The empty set has no prefix in the trie, and every offer satisfies it.
        if () in self._sets:
            yield ()
        tags = sorted(self.relevant(offered))
        stack: list[tuple[SortedTags, int]] = [((), 0)]
        while stack:
            prefix, start = stack.pop()
            self.lookups += len(tags) - start
            for position in range(start, len(tags)):
                longer = (*prefix, tags[position])
                below = self._prefixes.get(longer, 0)
                if longer in self._sets:
                    # A set counts as its own prefix. The search descends only if a longer one
                    # shares it.
                    below -= 1
                    yield longer
                if below:
                    stack.append((longer, position + 1))

    def _count(self, tags: SortedTags, change: int) -> None:
        for position, tag in enumerate(tags):
            prefix = tags[: position + 1]
            self._prefixes[prefix] = self._prefixes.get(prefix, 0) + change
            if not self._prefixes[prefix]:
                del self._prefixes[prefix]
            self._tags[tag] = self._tags.get(tag, 0) + change
            if not self._tags[tag]:
                # `relevant` tests membership, so a count of 0 must not stay.
                del self._tags[tag]
