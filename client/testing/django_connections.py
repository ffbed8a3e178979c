"""Lets the workers of a virtual cluster see the rows of a Django test's open transaction.

Their threads borrow the test's connections, as Django's `LiveServerTestCase` does. Plain tasks then
run one at a time, because a connection has only one stack of savepoints.
"""

from __future__ import annotations

import threading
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

    def lend_to(self, task: Task[..., Any]) -> Task[..., Any]:
        """Return a copy of a task that uses those which are in a transaction when it starts."""
        handling, copy = task.handling, task.with_options()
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
        async with ThreadSensitiveContext():
            borrowed = await sync_to_async(self._borrow)()
            try:
                return await function(context)
            finally:
                await sync_to_async(borrowed.close)()
