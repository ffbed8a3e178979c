"""Calls a handler without a worker, for inline tests and dry replays."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from timeball.client.durable.base.suspension import Suspended
from timeball.client.durable.observed.branches import mark_as_root
from timeball.client.durable.observed.timers import observe_handlers
from timeball.client.handlers.context import CURRENT, ExecutionContext
from timeball.client.handlers.executors import HandlerSpec, call_plain
from timeball.client.middleware import HandlerMiddleware, call_through

PlainCall = Callable[[], object]
CallPlain = Callable[[PlainCall], Awaitable[object]]
"""Makes a blocking call on behalf of an event loop."""


async def call_handler(
    handler: HandlerSpec,
    middleware: Sequence[HandlerMiddleware],
    context: ExecutionContext,
    plain: CallPlain,
) -> object:
    """Call a handler inside its middleware, in the current task. A suspension is `Suspended`."""

    async def handle(context: ExecutionContext) -> object:
        if handler.run_in != "loop":
            return await plain(partial(call_plain, handler.function, context))
        # Middleware may have started this task, and its time limits are not the handler's.
        mark_as_root()
        context.begin_replay()
        return await handler.function(context)

    CURRENT.set(context)
    # As on a worker, the run must see the handler's tasks and timers to know when it can suspend.
    observe_handlers(asyncio.get_running_loop())
    failure: BaseException | None = None
    try:
        result = await call_through(middleware, handle, context)
        if context.durable is not None:
            # A handler may have caught the error or the suspension that must end its run.
            context.durable.check()
    except BaseException as error:
        failure = error
        if context.suspending:  # a cancellation would be taken for the caller's own
            raise Suspended from None
        raise
    finally:
        if context.durable is not None:
            # The handler may have left checkpoints and stream items in flight.
            await context.durable.drain(failure)
    return result
