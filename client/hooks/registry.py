"""The hooks of an app or a task."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, Literal

Hook = Callable[[Any], object]
HookKind = Literal["before_enqueue", "before_run", "after_run", "on_retry", "on_failure"]


class Hooks:
    """The hooks of an app, or those of a task after those of its app."""

    def __init__(self, task: Any = None, parent: Hooks | None = None) -> None:
        self.task = task
        self.before_enqueue: tuple[Hook, ...] = ()
        self.of_run: dict[HookKind, tuple[Hook, ...]] = {}
        """The other kinds that have hooks. A task's handler keeps this very dict."""
        self._own: list[tuple[HookKind, Hook]] = []
        self._parent = parent
        self._children: list[Hooks] = []
        if parent is not None:
            parent._children.append(self)
            self._collect()

    def __getstate__(self) -> dict[str, Any]:
        """A handler's process gets the hooks by name, because it imports only the task's module."""
        return {"task": self.task, "of_run": self.of_run}

    def add(self, kind: HookKind, hook: Hook) -> None:
        """Register a hook, once. Raises TypeError if it cannot be one."""
        _check(kind, hook)
        if (kind, hook) not in self._own:
            self._own.append((kind, hook))
        for hooks in (self, *self._children):
            hooks._collect()

    def _collect(self) -> None:
        every = [*(self._parent._own if self._parent else ()), *self._own]
        for kind in {kind for kind, _ in every}:
            hooks = tuple(hook for its_kind, hook in every if its_kind == kind)
            if kind == "before_enqueue":
                self.before_enqueue = hooks
            else:
                self.of_run[kind] = hooks[::-1] if kind == "after_run" else hooks


def name_of(hook: Hook) -> str:
    """Name a hook in a message."""
    return repr(getattr(hook, "__qualname__", hook))


def _check(kind: HookKind, hook: Hook) -> None:
    if not callable(hook) or isinstance(getattr(hook, "_hooks", None), Hooks):
        raise TypeError(
            f"{kind} takes a plain or async function, got {hook!r:.80}; to run a task, enqueue it "
            "in that function"
        )
    if inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(hook):
        raise TypeError(
            f"the hook {name_of(hook)} is a generator, so its body would never run: split it into "
            "a before_run and an after_run function"
        )
    try:
        inspect.signature(hook).bind(None)
    except ValueError:  # a built-in function without a signature
        pass
    except TypeError:
        argument = "an OutgoingJob" if kind == "before_enqueue" else "a TaskRun"
        raise TypeError(
            f"the {kind} hook {name_of(hook)} must take one argument, {argument}"
        ) from None
