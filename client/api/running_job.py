"""What a request uses of the job that makes it, whose `ExecutionContext` is in a higher layer."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple, Protocol, cast

from timeball.client.definitions.sensitive import Masker
from timeball.client.messages import Delivery
from timeball.client.runtime.running import EXECUTION, RunningExecution, calling_execution

Send = Callable[[Sequence[Any], Mapping[str, Any]], Awaitable[Any]]
"""Makes a call with these positional and keyword arguments."""


class Read(NamedTuple):
    """A question about a job, a workflow or a bulk action, and the type of its answer."""

    id: str
    what: str
    kind: Any
    is_constant: bool = False

    @property
    def key(self) -> str:
        """Identifies it in a stored log."""
        return f"{self.id} {self.what}"


class JobReads(Protocol):
    """What a run has learned about other jobs; see `durable.base.read_log`."""

    async def read(self, read: Read, send: Callable[[], Awaitable[Any]]) -> Any: ...
    def iterate(self, read: Read, items: AsyncGenerator[Any]) -> AsyncGenerator[Any]: ...
    def has_affirmed(self, prefix: str) -> bool: ...


class JobChanges(Protocol):
    """The changes that a run has made; see `durable.base.enqueue_log`."""

    def reads(self) -> JobReads: ...
    def can_start_over(self, job: RunningJob, /) -> bool: ...
    async def start(
        self,
        method: str,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        send: Send,
        is_transactional: bool,
        blocking: bool,
    ) -> Any: ...
    async def change_found[T](
        self,
        subject: Sequence[str],
        find: Callable[[], Awaitable[str]],
        change: Callable[[str], Awaitable[T]],
    ) -> T: ...


class JobsWorker(Protocol):
    """The worker in whose process a job runs; see `proxy.ProxyTarget`."""

    loop: asyncio.AbstractEventLoop
    waits: dict[str, Any]

    @property
    def urls(self) -> Sequence[str]: ...


class RunningJob(RunningExecution, Protocol):
    """One attempt of a job."""

    delivery: Delivery
    notes: dict[str, Any]

    @property
    def batch(self) -> Sequence[RunningJob]: ...
    @property
    def proxy_target(self) -> JobsWorker | None: ...
    def enqueues(self) -> JobChanges: ...
    def masker(self) -> Masker | None: ...
    def note_snooze(self, snooze: Any) -> None: ...
    def raise_if_lost(self) -> None: ...
    def warn(self, text: str) -> None: ...


# Only an `ExecutionContext` is ever the running execution, so these two have more than they say.
CURRENT_JOB = cast(ContextVar[RunningJob], EXECUTION)
calling_job = cast(Callable[[], RunningJob | None], calling_execution)
