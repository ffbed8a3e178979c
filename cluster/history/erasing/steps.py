"""Relates the steps of a workflow to those that an erase matches."""

from __future__ import annotations

from collections.abc import Container

from timeball.cluster.state.model.workflows import Subgraph

Step = tuple[Subgraph, int]
"""A subgraph, and a position in it."""


def add_later(
    subgraph: Subgraph, matched: Container[Step], found: set[Step], follows: bool
) -> bool:
    """Add the steps that follow a match, or that one has added. Return whether there is a match.

    With `follows`, the subgraph itself follows one.
    """
    # A step receives its parents' results, so it may hold their values. Parents come before their
    # children in the list, so one pass is enough.
    passes_on: list[bool] = []
    for place, step in enumerate(subgraph.graph.steps):
        if is_later := follows or any(passes_on[parent] for parent in step.after):
            found.add((subgraph, place))
        has_values = is_later or (subgraph, place) in matched
        added = subgraph.added.get(place)
        has_match = added is not None and add_later(added, matched, found, has_values)
        passes_on.append(has_values or has_match)
    return any(passes_on)


def has_unrelated_failure(subgraph: Subgraph, matched: set[Step], later: set[Step]) -> bool:
    """Return whether a step has failed that is no match, and neither precedes nor follows one."""
    # Such a failure may be another customer's work, so the plan keeps the workflow for its retry.
    # In reverse order, each step is seen before its parents.
    needed: set[int] = set()
    for place in reversed(range(len(subgraph.ends))):
        end = subgraph.ends[place]
        added = subgraph.added.get(place)
        if added is not None and has_unrelated_failure(added, matched, later):
            return True
        if (subgraph, place) in matched or place in needed:
            needed.update(subgraph.graph.steps[place].after)
        elif end is not None and end.failed and (subgraph, place) not in later:
            return True
    return False
