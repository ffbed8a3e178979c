"""Keeps jobs from sharing a Flask application context that the program has pushed.

Handlers inherit the context variables of their worker. After `app.app_context().push()` on import,
all jobs would have one `flask.g` and one session of Flask-SQLAlchemy.
"""

import decimal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import partial

from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.executors import Handler, HandlerSpec, call_plain
from timeball.client.hooks.registry import adopt


def has_flask_context() -> bool:
    """Return whether the caller is inside an application context. It imports nothing."""
    # Flask is optional, and no context can exist unless the program has imported it.
    check = getattr(sys.modules.get("flask"), "has_app_context", None)
    return check is not None and bool(check())


@contextmanager
def own_flask_context() -> Iterator[None]:
    """Replace the inherited context, if any, with a new one whose `g` starts with its values."""
    if not has_flask_context():
        yield
        return
    flask = sys.modules["flask"]
    # What the program has put into `g` on import must stay visible to each job.
    inherited = dict(vars(flask.g))
    with flask.current_app.app_context() as context:
        own = vars(context.g)
        own.update(inherited)
        variables = copy_context()
        try:
            yield
        finally:
            adopt(variables)  # the job may have left another context pushed
            # A teardown function must not close what later jobs inherit too.
            for name, value in inherited.items():
                if own.get(name) is value:
                    own.pop(name, None)


def with_own_flask_context(handler: HandlerSpec, _context: ExecutionContext) -> HandlerSpec:
    """Wrap a handler in `own_flask_context`. A process uses `call_isolated` instead."""
    if handler.run_in == "process":
        return handler
    call = _await if handler.run_in == "loop" else _call
    return handler._replace(function=partial(call, handler.function))


def call_isolated(function: Handler, context: ExecutionContext) -> object:
    """Call a handler in its process, with its own context variables and Flask context.

    A task may set `decimal` or Flask up at its first job, so later jobs get those two.
    """
    # A process runs one job after another, and none may see the tenant or language of the last.
    variables = copy_context()
    has_flask = has_flask_context()
    try:
        return variables.run(
            call_plain, partial(_call, function) if has_flask else function, context
        )
    finally:
        decimal.setcontext(variables.run(decimal.getcontext))
        if not has_flask and variables.run(has_flask_context):
            # The job's own context may hold its data, so later jobs get a new one of the same app.
            variables.run(lambda: sys.modules["flask"].current_app.app_context()).push()


def _call(function: Handler, context: ExecutionContext) -> object:
    with own_flask_context():
        return function(context)


async def _await(function: Handler, context: ExecutionContext) -> object:
    with own_flask_context():
        return await function(context)
