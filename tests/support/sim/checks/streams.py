"""Checks that the reader of a real task's stream gets each surviving item once and in order."""

from __future__ import annotations

from collections.abc import Callable
from zlib import crc32

from support.sim.checks.tasks import Step, TasksChecker
from timeball.client import StreamEntry

STREAM = "steps"
ITEMS = 3
"""What the function of a checkpoint writes, each time that it runs."""


def is_streaming(execution_id: str) -> bool:
    """Half of the programs write, so that executions without streams are still covered."""
    return crc32(execution_id.encode()) % 2 == 0


class StreamChecker:
    """What one reader holds."""

    def __init__(self, tasks: TasksChecker, execution_id: str, program: list[Step]) -> None:
        self.position = ""
        self._tasks = tasks
        self._execution_id = execution_id
        self._program = program
        self._items: list[object] = []

    def received(self, entry: StreamEntry) -> str:
        """The reader gets an item or a discard. It always holds the beginning of a whole run."""
        self.position = entry.position
        self._tasks.counts["stream discards" if entry.discard else "stream items"] += 1
        if entry.discard is None:
            self._items.append(entry.value)
        else:
            del self._items[entry.discard.keep :]
        tokens = {item[0]: item[1] for item in self._items if isinstance(item, list)}
        return self._unless(self._expected(tokens.get)[: len(self._items)])

    def mistake(self) -> str:
        """At the end: each step once, and the items of the very run whose value is stored."""
        self._tasks.counts["streams read"] += 1
        stored = self._tasks.stored_tokens
        return self._unless(self._expected(lambda name: stored.get((self._execution_id, name))))

    def _expected(self, token_of: Callable[[str], object]) -> list[object]:
        expected: list[object] = []
        for position, (kind, _) in enumerate(self._program):
            expected.append(name := f"{kind} {position}")
            if kind in ("value", "flaky"):
                expected += [[name, token_of(name), number] for number in range(ITEMS)]
        return expected

    def _unless(self, expected: list[object]) -> str:
        if self._items == expected:
            return ""
        return f"task_stream: the reader of {self._execution_id} has {self._items}, not {expected}"
