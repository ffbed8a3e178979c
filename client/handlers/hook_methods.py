"""The decorators that register the hooks of an app or a task."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from timeball.client.handlers.run_hooks import TaskRun
from timeball.client.hooks.enqueue import OutgoingJob
from timeball.client.hooks.registry import Hooks

EnqueueHook = TypeVar("EnqueueHook", bound=Callable[[OutgoingJob], object])
RunHook = TypeVar("RunHook", bound=Callable[[TaskRun], object])


class HookMethods:
    """A base of `App` and `Task`. A hook is a plain or async function with one argument."""

    _hooks: Hooks

    def before_enqueue(self, hook: EnqueueHook, /) -> EnqueueHook:
        """Call `hook` with an `OutgoingJob` before each job, step or follow-up is sent.

        It may change the headers. If it raises, nothing is sent and the caller gets the error.
        """
        self._hooks.add("before_enqueue", hook)
        return hook

    def before_run(self, hook: RunHook, /) -> RunHook:
        """Call `hook` with a `TaskRun` before each attempt. If it raises, the attempt fails."""
        self._hooks.add("before_run", hook)
        return hook

    def after_run(self, hook: RunHook, /) -> RunHook:
        """Call `hook` with a `TaskRun` last in each attempt. An error in it is logged."""
        self._hooks.add("after_run", hook)
        return hook

    def on_retry(self, hook: RunHook, /) -> RunHook:
        """Call `hook` with a `TaskRun` when an attempt has failed and another will follow.

        An error in it is logged.
        """
        self._hooks.add("on_retry", hook)
        return hook

    def on_failure(self, hook: RunHook, /) -> RunHook:
        """Call `hook` with a `TaskRun` when the last attempt has failed. An error is logged."""
        self._hooks.add("on_failure", hook)
        return hook
