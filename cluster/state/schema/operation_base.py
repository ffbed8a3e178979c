"""The base classes of the log's operations."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from timeball.cluster.state.schema.feature_levels import FIRST_LEVEL


class Operation(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=True):
    """Base class of all operations: a frozen, positional, tagged record."""

    LEVEL: ClassVar[int] = FIRST_LEVEL
    """The feature level that introduced the operation."""
    ITEMS: ClassVar[str] = ""
    """The field that lists the jobs or executions of a batch operation."""
    NEW_WORK: ClassVar[bool] = False
    """Whether it adds work for a client. Under load, operations on existing work go first."""

    def required_level(self) -> int:
        """Return the feature level needed to propose and apply this operation.

        Override this for a field added at a later level: older releases would ignore the field.
        """
        return self.LEVEL

    def item_count(self) -> int:
        """Return the number of jobs or executions. Group commit limits entries by it."""
        return len(getattr(self, self.ITEMS)) if self.ITEMS else 1

    def is_new_work(self) -> bool:
        """Return whether the operation adds work; see `NEW_WORK`."""
        return self.NEW_WORK


class AdminOperation(Operation, frozen=True):
    """Base class of client writes that have no request id or token. `Idempotent` wraps them."""
