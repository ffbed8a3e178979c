"""Checks that the reader of a real task's stream gets each surviving item once and in order.

An item names the execution that wrote it, because children share the stream with their parents.
"""

from collections import defaultdict
from collections.abc import Iterator
from zlib import crc32

from support.sim.checks.tasks import FAILED, Step, TasksChecker, expected_result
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
        self._items: list[tuple[str, object]] = []

    def received(self, entry: StreamEntry) -> str:
        """The reader gets an item or a discard. It holds the beginning of a run of each writer."""
        self.position = entry.position
        self._tasks.counts["stream discards" if entry.discard else "stream items"] += 1
        if entry.discard is None:
            self._items.append(entry.value)
            self._tasks.counts["stream items of children"] += entry.value[0] != self._execution_id
        else:
            del self._items[entry.discard.keep :]
        programs, expected = dict(self._writers(self._execution_id, self._program)), {}
        for writer, items in self._by_writer().items():
            tokens = {item[0]: item[1] for item in items if isinstance(item, list)}
            expected[writer] = _items_of(programs.get(writer, []), tokens)[: len(items)]
        return self._unless(expected)

    def mistake(self) -> str:
        """At the end: each step once, and the items of the very run whose value is stored."""
        self._tasks.counts["streams read"] += 1
        stored, expected = self._tasks.stored_tokens, {}
        for writer, program in self._writers(self._execution_id, self._program, with_failed=False):
            tokens = {name: token for (one, name), token in stored.items() if one == writer}
            if program:
                expected[writer] = _items_of(program, tokens)
        return self._unless(expected)

    def _writers(
        self, execution_id: str, program: list[Step], *, with_failed: bool = True
    ) -> Iterator[tuple[str, list[Step]]]:
        """Yield an execution, and the descendants whose items reach it.

        The items of a child that fails are discarded in the end (guides/streams.md).
        """
        yield execution_id, program
        for child, steps in self._tasks.children[execution_id].items():
            if is_streaming(child) and (with_failed or expected_result(steps) != FAILED):
                yield from self._writers(child, steps, with_failed=with_failed)

    def _by_writer(self) -> dict[str, list[object]]:
        found = defaultdict(list)
        for writer, item in self._items:
            found[writer].append(item)
        return dict(found)

    def _unless(self, expected: dict[str, list[object]]) -> str:
        if (found := self._by_writer()) == expected:
            return ""
        return f"task_stream: the reader of {self._execution_id} has {found}, not {expected}"


def _items_of(program: list[Step], tokens: dict[str, object]) -> list[object]:
    items: list[object] = []
    for position, (kind, _) in enumerate(program):
        items.append(name := f"{kind} {position}")
        if kind in ("value", "flaky"):
            items += [[name, tokens.get(name), number] for number in range(ITEMS)]
    return items
