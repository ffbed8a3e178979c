"""Which stored values the store's barriers concern; see `api.calls.store_barrier`."""

from collections.abc import Iterable

_MAX_PREFIXES = 50_000


class Barriers:
    """The latest barrier of each value, so that an erase holds up no request with other values.

    A leader knows only the values of the barriers that it has raised in its term. Any earlier
    barrier concerns every value.
    """

    def __init__(self) -> None:
        self._term: int | None = None
        self._for_all = 0
        self._by_prefix: dict[bytes, int] = {}

    def enter(self, leading_term: int | None, barrier: int) -> None:
        """Call this first in each request, with the state's barrier."""
        is_known = leading_term is not None and leading_term == self._term
        if not is_known or len(self._by_prefix) > _MAX_PREFIXES:
            self._term = leading_term
            self._for_all = barrier
            self._by_prefix = {}

    def record(self, prefixes: Iterable[bytes], barrier: int) -> None:
        """Note that a barrier has been raised for these values."""
        self._by_prefix.update(dict.fromkeys(prefixes, barrier))

    def latest_for(self, prefixes: Iterable[bytes]) -> int:
        """Return the latest barrier that may concern one of these values."""
        return max([self._for_all, *(self._by_prefix.get(one, 0) for one in prefixes)])
