"""Finds the debounced dead letters of a bulk retry, oldest first.

The newest payload of a debounce key must run last, but dead letters can only be listed newest
first. So the leader notes which pages have such letters, and reads those pages again from the end.
None of this is replicated: a retried letter no longer matches, so a new leader finds the rest.
"""

from collections.abc import Sequence

from timeball.cluster.background.selection import Selection
from timeball.cluster.history.dead_pages import Letter
from timeball.cluster.wire.query import PagePosition


def is_debounced(letter: Letter) -> bool:
    """Return whether a letter's job has a debounce key."""
    return letter.execution.job.options.debounce is not None


class DebouncedLetters:
    """The debounced matches after a position."""

    def __init__(self, after: PagePosition) -> None:
        self._unscanned: PagePosition | None = after
        self._pages: list[tuple[PagePosition, int]] = []
        """Where each page with such letters starts, and how many it has left; the oldest last."""
        self._counted: set[int] = set()
        """The jobs of the steps that left a letter alone. It stays dead, but is counted already."""

    @property
    def is_done(self) -> bool:
        """Whether every letter has been tried."""
        return self._unscanned is None and not self._pages

    async def oldest(self, selection: Selection, now_ms: int, max_pages: int) -> list[Letter]:
        """Return the next letters, oldest first; none while scanning. Raises Unavailable."""
        for _ in range(max_pages):
            if (start := self._unscanned) is None:
                break
            found, self._unscanned = await self._page(selection, start, now_ms)
            if found:
                self._pages.append((start, len(found)))
        if self._unscanned is not None or not self._pages:
            return []
        start, count = self._pages[-1]
        letters, after = await self._page(selection, start, now_ms)
        while len(letters) < count and after is not None:  # a page is shorter in the archive
            found, after = await self._page(selection, after, now_ms)
            letters += found
        self._set_left(len(letters))
        return letters[::-1]

    def tried(self, letters: Sequence[Letter], retried: int) -> None:
        """Note that a step had the first letters of `oldest`, and how many of them it retried."""
        self._set_left(self._pages[-1][1] - len(letters))
        # A step does not say which letters it retried. Those no longer match, so noting all does no
        # harm.
        if retried < len(letters):
            self._counted.update(one.execution.job.id for one in letters)

    def untried(self, letters: Sequence[Letter]) -> list[Letter]:
        """Leave out the letters that a step has counted."""
        return [one for one in letters if one.execution.job.id not in self._counted]

    def _set_left(self, count: int) -> None:
        start, _ = self._pages.pop()
        if count:
            self._pages.append((start, count))

    async def _page(
        self, selection: Selection, after: PagePosition, now_ms: int
    ) -> tuple[list[Letter], PagePosition | None]:
        page = await selection.page(after)
        debounced = filter(is_debounced, self.untried(page.letters))
        # A letter with an obstacle is left to the ordinary steps, which count it.
        return [one for one in debounced if not selection.obstacle(one, now_ms)], page.next_after
