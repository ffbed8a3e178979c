"""The tasks whose results callers wait for, so that a crowded leader has them reported at once.

A wait arrives after its job's lease, and at any node. So each node remembers the tasks that were
awaited there, and names them in its health report. A task is a number below `_SLOTS`, which bounds
the report. Tasks that share a number only cost a few more requests.
"""

# Compiled with mypyc.

import asyncio
from typing import Final
from zlib import crc32

from timeball.cluster.state.model.records import Job

REMEMBERED_S: Final = 3_600
_SLOTS: Final = 2_048


class AwaitedTasks:
    """What one node knows of all nodes' waits. Jobs without a task count by their queue."""

    def __init__(self) -> None:
        self._until_s: dict[int, float] = {}
        self.of_peers: set[int] = set()

    def note(self, job: Job) -> None:
        """Record that a caller waits for a job at this node."""
        self._until_s[_slot_of(job)] = asyncio.get_running_loop().time() + REMEMBERED_S

    def own(self) -> tuple[int, ...]:
        """Return this node's part for its report, and forget the waits of long ago."""
        now_s = asyncio.get_running_loop().time()
        self._until_s = {slot: at_s for slot, at_s in self._until_s.items() if at_s > now_s}
        return tuple(self._until_s)

    def includes(self, job: Job) -> bool:
        """Return whether a caller has lately waited for a job like this one."""
        if not (self._until_s or self.of_peers):
            return False
        slot = _slot_of(job)
        # A worker may not delay its report on such a job. An outdated slot only costs more
        # requests.
        return slot in self._until_s or slot in self.of_peers


def _slot_of(job: Job) -> int:
    # `hash` differs between processes, and all nodes must give a task the same number.
    return crc32((job.options.task or job.queue).encode()) % _SLOTS
