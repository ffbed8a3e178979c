"""A sorted list of names, so that listing a page does not sort all of them."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator


class SortedNames:
    """A sorted list of distinct names. A change moves memory: some microseconds at 100,000."""

    __slots__ = ("_names",)

    def __init__(self) -> None:
        self._names: list[str] = []

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def add(self, name: str) -> None:
        """Add a name that is not there."""
        insort(self._names, name)

    def remove(self, name: str) -> None:
        """Remove a name that is there."""
        removed = self._names.pop(bisect_left(self._names, name))
        assert removed == name, "the name must be present"

    def after(self, name: str, limit: int) -> list[str]:
        """The first `limit` names that sort after `name`."""
        start = bisect_right(self._names, name)
        return self._names[start : start + limit]

    def starting_at(self, name: str, limit: int) -> list[str]:
        """The first `limit` names that do not sort before `name`."""
        start = bisect_left(self._names, name)
        return self._names[start : start + limit]
