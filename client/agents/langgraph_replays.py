"""Notices the tool calls and store writes of a graph's nodes that a replay would repeat."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Any, NoReturn

from timeball.client.agents import calls, runs
from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.threads import running_branch
from timeball.client.messages import digest_of
from timeball.client.messages.internal_records import AGENT_ENDED

_WRITES = ("put", "aput", "delete", "adelete")


class NodeRun:
    """One run of a node, in whose scope this is created.

    A tool call is named after its arguments, so with other arguments it looks like a new call.
    A node that has called tools therefore records its end, after which it calls no new one.
    The record has the number of its calls, because the replay of a dead letter may drop some.
    A node that still waits calls no new one in the place of a stored call of the same tool.
    """

    def __init__(self, run: ExecutionContext) -> None:
        self._run = run
        self._name = run.scope_name
        self._durable = run.start_durable()
        self._end = AGENT_ENDED + digest_of(self._name)
        end = self._durable.stored.get(self._end)
        # A dead letter that is replayed from a checkpoint loses later ones, and may call again.
        self._had_ended = end is not None and end.value <= self._count(self._durable.stored)
        self.has_called_tool = False
        self._branch = running_branch()

    def _count(self, names: Iterable[str]) -> int:
        prefix = f"{self._name}/"
        return sum(name.startswith(prefix) for name in list(names))

    def _check_arguments(self, tool: str) -> None:
        """Another branch of the node may only be late."""
        stored = self._durable.stored
        prefix = f"{self._name}/"
        own = [name for name in list(stored) if name.startswith(prefix)]
        # These calls were stored by an earlier run, and this replay has not reached them yet.
        ahead = [name for name in own if name not in self._durable.made]
        is_replaced = any(runs.tool_of(x.removeprefix(prefix)) == calls.label(tool) for x in ahead)
        has_waited = any(x in stored and stored[x].kind != "value" for x in ahead)
        if is_replaced and has_waited and self._durable.agent_runs.is_only_in(prefix, self._branch):
            self._refuse(f"has called the tool {tool!r} with other arguments before it waited")

    def check_new_tool_call(self, tool: str) -> None:
        """Call this before a tool really runs."""
        if self._had_ended:
            self._refuse(
                f"had ended, but would now call the tool {tool!r} with arguments for which no "
                "result is stored"
            )
        self._check_arguments(tool)

    def _refuse(self, what: str) -> NoReturn:
        runs.refuse(
            self._run,
            f"the node {self._name!r} {what}",
            "Get the arguments of a tool from checkpoints. If the call is meant to be new, make it "
            "inside `with run.unchecked():`",
        )

    def finish(self) -> None:
        """Call this when the node has returned."""
        if self.has_called_tool:
            self._durable.add_fact(self._end, self._count(self._durable.made))


class WatchedStore:
    """Stands for a graph's store, also in `isinstance`, and warns of a write outside a checkpoint.

    A store is not copied into a subclass, because it may own a task that ends with its copy.
    """

    def __init__(self, store: object) -> None:
        self._store = store

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return self._store.__class__

    def __getattr__(self, name: str) -> Any:
        found = getattr(object.__getattribute__(self, "_store"), name)
        if name not in _WRITES:
            return found

        @functools.wraps(found)
        def write(*args: Any, **kwargs: Any) -> Any:
            if run := calls.durable_run():
                run.warn(
                    f"the graph calls store.{name} outside a checkpoint. Each replay repeats that "
                    "write, and undoes what others have written since. Use the store in a tool or "
                    "in a `checkpointed` function"
                )
            return found(*args, **kwargs)

        return write
