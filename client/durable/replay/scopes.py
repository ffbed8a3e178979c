"""`run.scope`: prefixes the names of durable calls, and declares which tasks only wait.

The scope of a call is a context variable. The scope of a task is the innermost one that the task
has entered, and else the one in which it was started.
"""

import asyncio
import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from itertools import count

from timeball.client.durable.base.interface import Scope
from timeball.client.durable.base.task_tree import ORIGINS
from timeball.client.durable.base.variables import SCOPE
from timeball.client.durable.observed.branches import Task, current_branch
from timeball.client.durable.record.names import MAX_NAME
from timeball.client.handlers.exits import record_later_tasks
from timeball.client.messages import clip
from timeball.client.messages.internal_records import is_internal
from timeball.client.transport.scopes import ContextValue, current_loop

_DIGEST_CHARS = 24
_KEPT_CHARS = (MAX_NAME - _DIGEST_CHARS - 2) // 2


class Scopes:
    """The open scopes of one lease. Any thread may enter one."""

    def __init__(self) -> None:
        self._open: dict[Scope, object] = {}
        """Oldest first, with the asyncio task or the thread that has entered each."""
        self._numbers: defaultdict[str, Iterator[int]] = defaultdict(lambda: count(1))

    def rewind(self) -> None:
        """Let `next_name` count from the start."""
        self._numbers.clear()

    def next_name(self, name: str) -> str:
        """Return "name", then "name 2" and so on. It skips one that was asked for as it is."""
        number = next(self._numbers[self.qualify(name)])
        # "name 2" is counted too, so that a task which asks for that very name gets another.
        return name if number == 1 else self.next_name(f"{name} {number}")

    @property
    def current(self) -> Scope | None:
        """The scope of the caller. A job that runs inline does not inherit that of another."""
        scope = SCOPE.get()
        return scope if scope is not None and scope.owner is self else None

    @property
    def branches(self) -> list[object]:
        """The asyncio tasks and the threads that have entered the open scopes."""
        return list(self._open.values())

    @property
    def passive_paths(self) -> tuple[str, ...]:
        """The prefixes of the calls in the open passive scopes."""
        return tuple(f"{scope.path}/" for scope in list(self._open) if scope.is_passive)

    def branch_of(self, scope: Scope | None) -> object:
        """Return the asyncio task or the thread that has entered a scope, if it is open."""
        return None if scope is None else self._open.get(scope)

    @contextmanager
    def enter(self, name: str, is_passive: bool) -> Iterator[None]:
        if not isinstance(name, str):
            raise TypeError(f"the first argument of scope is its name, got {clip(repr(name), 80)}")
        if not name:
            raise ValueError("the name of a scope must not be empty")
        scope = Scope(self, self.current, self.qualify(name), is_passive)
        if (loop := current_loop()) is not None and is_passive:
            # `divide` needs the scope of each task, which a plain handler's own loop does not
            # record.
            record_later_tasks(loop)
        self._open[scope] = current_branch()
        try:
            with ContextValue(SCOPE, scope):
                yield
        finally:
            del self._open[scope]

    def qualify(self, name: str) -> str:
        """Return "scope/name", or a valid name that stands for it if that is none."""
        scope = self.current
        # `str(name)` would give "Class.MEMBER" for a member of a `(str, Enum)` class.
        path = str.__str__(name) if scope is None else f"{scope.path}/{name}"
        valid = path.encode(errors="replace").decode()
        if valid == path and len(path) <= MAX_NAME and not is_internal(path):
            return path
        # Agents name scopes after any text, so a bad path is replaced rather than refused.
        # The digest is part of stored names, and must not change.
        digest = hashlib.sha256(path.encode(errors="surrogatepass")).hexdigest()[:_DIGEST_CHARS]
        # Names that start with "$" are Timeball's own records.
        start = valid[:_KEPT_CHARS].lstrip("$")
        end = valid[_KEPT_CHARS:][-_KEPT_CHARS:]
        return f"{start}~{digest}~{end}"

    def divide(
        self,
        tasks: Iterable[Task],
        waiting: Iterable[Scope | None],
        in_threads: Collection[Scope | None] = (),
    ) -> tuple[set[Task], set[object]]:
        """Return the tasks that are declared to only wait, and the branches that they wait for.

        `waiting` has the scopes of the calls that wait. A passive scope without such a call has
        nothing to wait for, so its declaration does not count. A task whose scope is one of
        `in_threads` has left that scope's work to a thread, which waits.
        """
        if not (around := passive_around(waiting)):
            return set(), set()
        # Later scopes overwrite earlier ones, so each branch gets its innermost.
        entered = {branch: scope for scope, branch in list(self._open.items())}
        tasks = list(tasks)
        entered |= self._adopted(tasks, around, entered)
        passive = {task for task in tasks if (entered.get(task) or _started_in(task)) in around}
        nested = {
            branch
            for branch, scope in entered.items()
            if scope not in around and not around.isdisjoint(_outwards(scope))
        }
        passive |= {x for x in nested if isinstance(x, asyncio.Task) and entered[x] in in_threads}
        return passive, nested

    def _adopted(
        self, tasks: list[Task], passive: set[Scope], entered: dict[object, Scope]
    ) -> dict[object, Scope]:
        """Return the tasks that are in one of these scopes although another task has entered it.

        A library may run its hooks in a helper task, and copy their context variables to its
        caller. The tasks that the caller then starts show that it is in the scope.
        """
        adopted: dict[object, Scope] = {}
        for origin in filter(None, map(ORIGINS.get, tasks)):
            scope = origin.scope
            parent = origin.parent()
            if parent is not None and scope in passive and scope in self._open:
                own = adopted.get(parent) or entered.get(parent) or _started_in(parent)
                if scope not in _outwards(own):
                    adopted[parent] = scope
        return adopted


def passive_around(scopes: Iterable[Scope | None]) -> set[Scope]:
    """Return the passive scopes among these and their outer ones."""
    return {each for scope in set(scopes) for each in _outwards(scope) if each.is_passive}


def _outwards(scope: Scope | None) -> Iterator[Scope]:
    while scope is not None:
        yield scope
        scope = scope.outer


def _started_in(task: asyncio.Task[object]) -> Scope | None:
    origin = ORIGINS.get(task)
    return None if origin is None else origin.scope
