"""Shrinks a failing fault plan by delta debugging (Zeller and Hildebrandt).

Each fault includes its own repair, so faults can be removed independently.
"""

from collections.abc import Callable, Sequence
from typing import TypeVar

T = TypeVar("T")


def shrink[T](
    items: Sequence[T], fails: Callable[[list[T]], bool], max_tries: int = 400
) -> list[T]:
    """Return a subsequence of `items` that still fails, and from which no item can be removed.

    `fails` must hold for the whole list. After `max_tries` runs, return the best result so far.
    """
    kept = list(items)
    pieces = 2
    tries = 0
    while kept and tries < max_tries:
        size = max(1, -(-len(kept) // pieces))
        for start in range(0, len(kept), size):
            tries += 1
            rest = kept[:start] + kept[start + size :]
            if fails(rest):
                kept = rest
                pieces = max(pieces - 1, 2)
                break
            if tries >= max_tries:
                break
        else:
            if size == 1:
                break
            pieces = min(pieces * 2, len(kept))
    return kept
