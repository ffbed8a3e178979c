"""Callbacks through which other components follow a Raft member."""

# Compiled with mypyc.

from collections.abc import Sequence
from typing import Protocol

from mypy_extensions import mypyc_attr

from timeball.cluster.raft.members import Members


class Applied(Protocol):
    """The outcome of applying one entry."""

    @property
    def halt(self) -> str | None:
        """A reason to stop the node (fail-stop), such as an unknown operation; else None."""

    @property
    def results(self) -> Sequence[object]:
        """One result for each operation of the entry, in order."""


# Without this, mypyc lets only compiled modules subclass a compiled class.
@mypyc_attr(allow_interpreted_subclasses=True)
class Observer:
    """Base class for observers. Each method does nothing unless overridden.

    The engine calls the methods in the middle of its own work, so they must not block, and an
    exception halts the node. Add one that is no part of consensus with `DerivedViews.observe`.
    """

    def on_applied(self, index: int, term: int, entry: bytes, applied: Applied) -> None:
        """An entry was applied here; called in log order, on every node, never for barriers."""

    def on_leadership(self, term: int | None) -> None:
        """Leadership has begun or, if `term` is None, ended. Leader work runs only in between.

        It begins once all entries up to the leader's own barrier are applied.
        """

    def on_installed(self, index: int) -> None:
        """The state was replaced by a snapshot at `index`; `on_applied` skipped what it covers."""

    def on_failed(self, index: int) -> None:
        """Another method has raised. Drop what was derived, and go on from the state at `index`."""
        # `DerivedViews` calls this. As after a snapshot, the observer has missed some changes.
        self.on_installed(index)

    def on_members(self, members: Members) -> None:
        """`Replica.members` is now `members`, or the committed members have changed.

        It is also called at the start, if the stored members replace those of the file.
        """

    def on_removed(self, reason: str) -> None:
        """This node has learned that it was removed from the cluster. `on_halt` follows."""

    def on_halt(self, reason: str) -> None:
        """The node has halted. Nothing more will be applied or accepted."""
