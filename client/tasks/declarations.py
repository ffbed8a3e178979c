"""Describes tasks to the cluster, so that any program can create their jobs (decision 0033)."""

import inspect
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec
from msgspec.structs import replace

from timeball.client.definitions.canonical import canonical, digest
from timeball.client.definitions.named_limits import Limit, as_limits
from timeball.client.definitions.times import normalized
from timeball.client.errors import InvalidRequest
from timeball.client.messages import (
    MAX_TASK_BYTES,
    MAX_TASK_NAME,
    DeclaredOptions,
    DeclaredTask,
    LimitUse,
    Recurring,
    TaskDefinition,
    TaskLimit,
    clip,
)
from timeball.client.messages.validation import validated
from timeball.client.tasks.definition import Task
from timeball.client.tasks.schedule_lookups import app_queue
from timeball.client.tasks.schemas import schema_of
from timeball.client.transport.encoding import encode_request

_MAX_DESCRIPTION = 2_000
_MAX_BYTES = MAX_TASK_BYTES - 1_024
"""Leaves room for `alias_of`."""


def task_declarations(tasks: Iterable[Task[..., Any]]) -> Iterator[DeclaredTask]:
    """Yield a declaration for each name of each task."""
    for task in tasks:
        # Such a task is a copy for another queue, or a Django task of another backend.
        if not task.is_declared:
            continue
        definition = _definition(task)
        app = task.app.name if task.app else ""
        for name in (task.name, *task.aliases):
            own = definition if name == task.name else replace(definition, alias_of=task.name)
            # The cluster takes an unknown fingerprint for new code.
            # So it must depend neither on the release nor on the order of keys.
            fields = msgspec.msgpack.decode(canonical(own))
            content = msgspec.msgpack.encode((task.queue, app, fields), order="sorted")
            # The cluster would refuse the whole request for one name that is too long.
            if max(len(name), len(task.name)) <= MAX_TASK_NAME:
                yield DeclaredTask(name, task.queue, digest(content), app, own)


def own_queues(tasks: Iterable[Task[..., Any]]) -> dict[str, str]:
    """Return the field of `TaskDeclarations`. A worker may serve a task in other queues too."""
    return {
        name: task.declared_options.get("queue", "default")
        for task in tasks
        for name in (task.name, *task.aliases)
        if len(name) <= MAX_TASK_NAME
    }


def app_queues(tasks: Iterable[Task[..., Any]]) -> dict[str, str]:
    """Return the field of `TaskDeclarations`."""
    return {x.app.name: app_queue(x) for x in tasks if x.app and app_queue(x) != "default"}


def _definition(task: Task[..., Any]) -> TaskDefinition:
    """If its options cannot be declared, calls are refused, but its arguments are still masked."""
    bare = TaskDefinition(
        description=clip(inspect.cleandoc(task.__doc__ or ""), _MAX_DESCRIPTION),
        batch_per=task.batch_per,
        tenant_from=msgspec.UNSET if task._tenant is None else task._tenant.path,
        sensitive=task.sensitive,
        # A call by name skips these, because a node runs no application code. It then warns.
        has_hooks=bool(task._hooks.before_enqueue or (task.app and task.app.create_middleware)),
    )
    try:
        own, parameters = task._as_declared()
        given = {name: value for name, value in own.items() if value is not None}
        if isinstance(given.get("schedule"), Recurring):
            del given["schedule"]  # `enqueue` runs a periodic task once
        limits = tuple(map(_declared_limit, as_limits(given.pop("limits", None))))
        encoded = encode_request(normalized(DeclaredOptions(**given)))
        options = msgspec.msgpack.decode(encoded, type=DeclaredOptions)
        paths = [path for one in limits for path in (one.key_from, one.cost_from)]
        paths += options.debounce.paths if options.debounce else ()
        paths.append(bare.tenant_from or "")
        schema = schema_of(parameters, [path for path in (*paths, *task.batch_per) if path])
        full = validated(replace(bare, options=options, limits=limits, schema=schema), "options")
        if len(msgspec.msgpack.encode(full)) <= _MAX_BYTES:
            return full
        return replace(bare, refusal=f"its schema has more than {_MAX_BYTES} bytes")
    except (InvalidRequest, OverflowError, TypeError, ValueError) as error:
        return replace(bare, refusal=f"its options cannot be declared: {clip(str(error), 500)}")


def _declared_limit(limit: Limit | LimitUse) -> TaskLimit:
    if isinstance(limit, Limit):
        return limit.for_declaration()
    return TaskLimit(limit.name, limit.key, limit.cost)
