"""What the bases of `ExecutionContext` need of it."""

from __future__ import annotations

from typing import Any


class HasDurableState:
    """A base of each class that adds durable calls to `ExecutionContext`."""

    __slots__ = ()

    def start_durable(self) -> Any:
        """Return the durable state of the lease, which is created on first use."""
        raise NotImplementedError

    def limit_holder(self) -> Any:
        """Return what makes holds, which a batch function may make too."""
        raise NotImplementedError
