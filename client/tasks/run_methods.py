"""The worker's end of a task: its handler decodes a job, calls the function, encodes the result."""

from collections.abc import Callable
from functools import partial
from typing import Any

from timeball.client.api.sync_client import run_sync
from timeball.client.handlers.context import ExecutionContext, mark_sensitive
from timeball.client.handlers.executors import RunIn, is_async
from timeball.client.handlers.run_hooks import run_async, run_plain
from timeball.client.tasks.base import P, R, TaskBase
from timeball.client.tasks.endings import reaction_arguments, stored_arguments
from timeball.client.tasks.envelope import envelope_of
from timeball.client.tasks.step_arguments import decode_with_parents, read_parents
from timeball.client.values.recorded_sets import reorder_arguments
from timeball.client.workflows.steps import INPUTS


class RunMethods(TaskBase[P, R]):
    """A base of `Task`."""

    def _handler(self, run_in: RunIn | None) -> Callable[[ExecutionContext], Any]:
        """Choose the function that a worker calls for each job.

        The simple handlers skip the policy, the masking of sensitive arguments, and the passing of
        arguments by position. So they are only for tasks that need none of these.
        """
        may_be_simple = (
            self._policy is None
            and not self.sensitive
            and not self._parameters.shape.needs_positions
        )
        if is_async(self.function):
            if may_be_simple:
                return self._handle_simple_async
            return partial(run_async, self._hooks, self._handle_async)
        # A process imports only the task's module, and would miss hooks that others have added. The
        # general handler has them as an argument, so they are sent with it.
        if may_be_simple and run_in != "process":
            return self._handle_simple
        return partial(run_plain, self._hooks, self._handle)

    def _handle_simple(self, context: ExecutionContext) -> object:
        """Run a job with few calls, which dominate the cost of a short one."""
        # Hooks are checked for each job, because they may be added after the task is defined.
        args = None if self._hooks.of_run else self._simple.decode(context.delivery.payload)
        if args is None:  # also for a payload with headers or types, or with a wrong argument
            return run_plain(self._hooks, self._handle, context)
        function: Callable[..., Any] = self.function
        if context.delivery.durable is not None:
            reorder_arguments(args, context.delivery.durable)
        context.task_call = self._parameters, args  # for what the task calls, such as `hold_limit`
        result = function(**args)
        kind = self._result_type
        return result if type(result) in kind.simple_types else kind.encode(result)

    async def _handle_simple_async(self, context: ExecutionContext) -> object:
        args = None if self._hooks.of_run else self._simple.decode(context.delivery.payload)
        if args is None:
            return await run_async(self._hooks, self._handle_async, context)
        function: Callable[..., Any] = self.function
        if context.delivery.durable is not None:
            reorder_arguments(args, context.delivery.durable)
        context.task_call = self._parameters, args
        result = await function(**args)
        kind = self._result_type
        return result if type(result) in kind.simple_types else kind.encode(result)

    def _handle(self, context: ExecutionContext) -> object:
        call = run_sync(self._call_of(context, blocking=True))
        return self._result_type.encode(call())

    async def _handle_async(self, context: ExecutionContext) -> object:
        call = await self._call_of(context, blocking=False)
        return self._result_type.encode(await call())

    async def _call_of(self, context: ExecutionContext, *, blocking: bool) -> Callable[[], Any]:
        """Decode any job: also a reaction, or a step that takes outputs."""
        function: Callable[..., Any] = self._parameters.shape.by_name(self.function)
        if self._policy is not None:
            # The hook runner has set `retry_on` to a strict policy's list, for the errors of hooks.
            # Without a policy it is None already. An error of decoding must be retried whatever the
            # list says: during a deploy, another worker may understand the job. The policy sets it
            # again when the function starts.
            context.retry_on = None
            limited = self._policy.call if blocking else self._policy.call_async
            function = partial(limited, function, context)
        envelope = envelope_of(context.payload)
        if envelope.ending is not None:
            kwargs = await reaction_arguments(self, envelope, context, blocking=blocking)
        elif INPUTS in envelope.args and context.step is not None:
            parents = await read_parents(context, blocking=blocking)
            kwargs = decode_with_parents(self._parameters, envelope, parents)
        else:
            kwargs = self._parameters.decode(envelope.args, envelope.hints)
        reorder_arguments(kwargs, context.delivery.durable)
        context.task_call = self._parameters, kwargs
        # The caller's code may name other arguments than this version. A reaction has the ended
        # job's arguments, which `reaction_arguments` has marked.
        if (self.sensitive or envelope.sensitive) and envelope.ending is None:
            mark_sensitive(context, self.sensitive, self._parameters.defaults | kwargs)
        return partial(function, **kwargs)

    def _arguments_in(self, payload: object) -> dict[str, Any]:
        call = envelope_of(payload)
        if call.ending is not None:
            return stored_arguments(self, call)
        return self._parameters.decode(call.args, call.hints)
