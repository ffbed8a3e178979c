"""Lets jobs work inside the transaction of Django's `TestCase`, which never commits.

The threads of a virtual cluster's workers borrow the test's connections to see its rows, as
Django's `LiveServerTestCase` does. Plain tasks then run one at a time, because a connection has
only one stack of savepoints.
"""

import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.db import connections

from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.executors import Handler
from timeball.client.tasks import Task


class SharedConnections:
    """The connections of the thread that creates this."""

    def __init__(self) -> None:
        self._connections = connections.all()
        self._lock = threading.Lock()
        for each in self._connections:
            if each.vendor == "sqlite" and _own_statement not in each.execute_wrappers:
                each.execute_wrappers.insert(0, _own_statement)  # Django removes the last one

    def lend_to(self, task: Task[..., Any]) -> Task[..., Any]:
        """Return a copy of a task that uses those which are in a transaction when it starts."""
        handling = task.handling
        # The task itself outlives this test, and must not keep its connections.
        copy = task.with_options()
        # A connection cannot be passed to another process.
        if handling.run_in != "process":
            run = self._await if handling.run_in == "loop" else self._call
            copy.handling = handling._replace(function=partial(run, handling.function))
        return copy

    def _borrow(self) -> ExitStack:
        stack = ExitStack()
        for connection in self._connections:
            if connection.in_atomic_block:
                connection.inc_thread_sharing()
                stack.callback(connection.dec_thread_sharing)
                alias = connection.alias
                stack.callback(connections.__setitem__, alias, connections[alias])
                connections[alias] = connection
        return stack

    def _in_transaction(self) -> bool:
        return any(each.in_atomic_block for each in self._connections)

    def _call(self, function: Handler, context: ExecutionContext) -> object:
        if not self._in_transaction():
            return function(context)
        with self._lock, self._borrow():
            return function(context)

    async def _await(self, function: Handler, context: ExecutionContext) -> object:
        if not self._in_transaction():
            return await function(context)
        # The job's `sync_to_async` calls then share one thread, which borrows the connections.
        async with ThreadSensitiveContext():
            borrowed = await sync_to_async(self._borrow)()
            try:
                return await function(context)
            finally:
                await sync_to_async(borrowed.close)()


def _own_statement(
    execute: Callable[..., object], sql: str, params: object, many: bool, context: dict[str, Any]
) -> object:
    """Give each thread its own text of a query, and so its own prepared statement.

    `sqlite3` caches statements by their text. Two threads can get the same one,
    and then read wrong rows or none.
    """
    if context["connection"].allow_thread_sharing:
        sql = f"{sql}\n-- thread {threading.get_ident()}"
    return execute(sql, params, many, context)
