"""Gives each task of a Django project what Django gives a request.

A thread keeps its database connections for `CONN_MAX_AGE`, and drops broken ones before and after
every task. An async task's synchronous calls share one thread, whose connections are closed when
the task ends. A task's cache connections are closed when it ends.
"""

from __future__ import annotations

import os
import pickle
from functools import partial
from typing import Any

import django
from asgiref.sync import SyncToAsync, ThreadSensitiveContext, sync_to_async
from django.apps import apps
from django.core.cache import caches
from django.db import close_old_connections, connections, reset_queries

from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.executors import Handler, HandlerSpec
from timeball.client.middleware import Handle
from timeball.client.runtime.django_project import SETTINGS_VARIABLE
from timeball.client.tasks import Task


def as_requests(tasks: list[Task[..., Any]]) -> list[Task[..., Any]]:
    """Return copies of the tasks whose handlers manage Django's connections."""
    return [_managed(task) for task in tasks]


async def around_middleware(context: ExecutionContext, call_next: Handle) -> object:
    """Close the connections that other middleware opens. This must be the outermost."""
    async with ThreadSensitiveContext() as scope:
        try:
            return await call_next(context)
        finally:
            if scope in SyncToAsync.context_to_thread_executor:  # else it has used no thread
                await sync_to_async(close_all)()


def _managed(task: Task[..., Any]) -> Task[..., Any]:
    function, run_in = task.handling
    if isinstance(function, _ProcessHandler) or getattr(function, "func", None) in (_await, _call):
        return task
    managed = task.with_options()
    if run_in == "process":
        managed.handling = HandlerSpec(_ProcessHandler(function), run_in)
    else:
        managed.handling = HandlerSpec(
            partial(_await if run_in == "loop" else _call, function), run_in
        )
    return managed


def _call(function: Handler, context: ExecutionContext) -> object:
    reset_queries()  # with DEBUG, the query log would grow
    close_old_connections()
    try:
        return function(context)
    finally:
        for connection in connections.all(initialized_only=True):
            if connection.in_atomic_block:  # closing alone would fail this thread's later tasks
                connection.close()
                del connections[connection.alias]
        close_old_connections()
        caches.close_all()


async def _await(function: Handler, context: ExecutionContext) -> object:
    async with ThreadSensitiveContext():
        try:
            return await function(context)
        finally:
            await sync_to_async(close_all)()


def close_all() -> None:
    """Close this thread's connections to databases and caches."""
    connections.close_all()
    caches.close_all()


class _ProcessHandler:
    """Loads when it is unpickled, so that all jobs inherit the context variables of the imports."""

    def __init__(self, function: Handler) -> None:
        self._pickled = pickle.dumps(function)

    def __reduce__(self) -> tuple[Any, ...]:
        return _load, (self._pickled,)

    def __call__(self, context: ExecutionContext) -> object:
        return _load(self._pickled)(context)


def _load(pickled: bytes) -> Handler:
    """Set Django up in a handler's new process, before the task's module imports its models."""
    if not apps.ready and os.environ.get(SETTINGS_VARIABLE):
        django.setup()
    function: Handler = pickle.loads(pickled)  # without the variable, this may configure Django
    return partial(_call, function) if apps.ready else function
