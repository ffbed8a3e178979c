"""The interface through which claim matching calls back into the scheduler."""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Sequence

from mypy_extensions import trait

from timeball.cluster.state.model.records import Execution


@trait
class SchedulerHooks:
    """What the matcher needs from `Scheduler`.

    A trait instead of a `Protocol`, so that compiled code calls these methods directly.
    """

    def now_ms(self) -> int:
        """Return the time against which due times are compared, in epoch milliseconds."""
        raise NotImplementedError

    def reserve(self, executions: Sequence[Execution]) -> None:
        """Take executions out of the wheel: they were bound to a claim before they are due."""
        raise NotImplementedError

    def unbind(self, executions: Sequence[Execution]) -> None:
        """Forget executions that were bound to a claim, which now has its result."""
        raise NotImplementedError

    def reschedule(self, executions: Sequence[Execution]) -> None:
        """Schedule again executions whose claim was not granted."""
        raise NotImplementedError

    def wake_by(self, at_ms: int) -> None:
        """Run a tick no later than `at_ms` on the monotonic clock."""
        raise NotImplementedError

    def retry_lease_ahead(self) -> None:
        """Reconsider upcoming executions: a claim has arrived that may be leased ahead."""
        raise NotImplementedError
