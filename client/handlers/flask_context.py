"""Keeps jobs from sharing a Flask application context that the program has pushed.

Handlers inherit the context variables of their worker. After `app.app_context().push()` on import,
all jobs would have one `flask.g` and one session of Flask-SQLAlchemy.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.executors import Handler, HandlerSpec


def has_flask_context() -> bool:
    """Return whether the caller is inside an application context. It imports nothing."""
    check = getattr(sys.modules.get("flask"), "has_app_context", None)
    return check is not None and bool(check())


@contextmanager
def own_flask_context() -> Iterator[None]:
    """Replace the inherited context, if any, with a new one whose `g` starts with its values."""
    if not has_flask_context():
        yield
        return
    flask = sys.modules["flask"]
    inherited = dict(vars(flask.g))
    with flask.current_app.app_context() as context:
        own = vars(context.g)
        own.update(inherited)
        try:
            yield
        finally:  # a teardown function must not close what later jobs inherit too
            for name, value in inherited.items():
                if own.get(name) is value:
                    own.pop(name, None)


def with_own_flask_context(handler: HandlerSpec, _context: ExecutionContext) -> HandlerSpec:
    """Wrap a handler in `own_flask_context`."""
    call = _await if handler.run_in == "loop" else _call
    return handler._replace(function=partial(call, handler.function))


def _call(function: Handler, context: ExecutionContext) -> object:
    with own_flask_context():
        return function(context)


async def _await(function: Handler, context: ExecutionContext) -> object:
    with own_flask_context():
        return await function(context)
