"""`AppBase`: what an `App` holds, for its tasks, whose modules it imports."""

from collections.abc import Callable, Mapping
from typing import Any

from timeball.client.definitions.named_limits import Limit
from timeball.client.handlers.run_hooks import HookMethods
from timeball.client.messages import DeclaredQueue
from timeball.client.middleware import CreateMiddleware, HandlerMiddleware
from timeball.client.outbox.outbox import Outbox
from timeball.client.tasks.running import Running


class AppBase(HookMethods):
    """The type of `Task.app`: the attributes of an `App`, which documents and sets them."""

    name: str
    version: str | None
    time_zone: str | None
    tenant: str | None
    module: str
    include: tuple[str, ...]
    outboxes: tuple[Outbox, ...]
    middleware: tuple[HandlerMiddleware, ...]
    create_middleware: tuple[CreateMiddleware, ...]
    run: Callable[..., None]
    running: Callable[..., Running]
    stop: Callable[[], None]
    _defaults: Mapping[str, Any]
    _queues: dict[str, tuple[DeclaredQueue, object]]
    _limits: dict[str, tuple[Limit, object]]
    """Each queue and each limit is kept with the import of the module that declared it."""
