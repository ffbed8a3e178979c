"""Combines concurrent `create` calls into batch requests.

Each caller gets its own result. A batch has one request id, so it is as safe to retry as a single
create. If the cluster rejects a whole batch because one job is invalid, the batch is split in half
repeatedly until that job is isolated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

import msgspec

from timeball.client import errors
from timeball.client.messages import MAX_BATCH, MAX_BODY_BYTES, JobCreated, NewJob
from timeball.client.transport.flow import encode_request

MAX_WAITING = 10_000
"""Maximum number of creates that are queued or in flight; further callers wait."""
MAX_IN_FLIGHT = 4
"""Maximum number of batches in flight. Jobs that arrive meanwhile form larger batches."""
_MAX_BATCH_BYTES = MAX_BODY_BYTES - 4 * 1024
_INTERRUPTED = "the request for this job was interrupted; the job may have been created"


class _PendingJob(NamedTuple):
    encoded: msgspec.Raw
    size: int
    future: asyncio.Future[JobCreated]


class CreateBatcher:
    """Collects jobs for `gather_ms`, then passes them to `send`, up to `MAX_BATCH` at a time."""

    def __init__(
        self,
        send: Callable[[Sequence[msgspec.Raw]], Awaitable[list[JobCreated]]],
        gather_ms: int,
    ) -> None:
        self._send = send
        self._gather_ms = gather_ms
        self._waiting: list[_PendingJob] = []
        self._capacity = asyncio.Semaphore(MAX_WAITING)
        self._in_flight = asyncio.Semaphore(MAX_IN_FLIGHT)
        self._gathering: asyncio.Task[None] | None = None
        self._sending: set[asyncio.Task[None]] = set()

    async def create(self, job: NewJob) -> JobCreated:
        """Create a job. Raises what `Client.create` raises."""
        encoded = encode_request(job)
        async with self._capacity:
            future: asyncio.Future[JobCreated] = asyncio.get_running_loop().create_future()
            self._waiting.append(_PendingJob(msgspec.Raw(encoded), len(encoded), future))
            if self._gathering is None:
                self._gathering = asyncio.create_task(self._gather())
            return await future

    async def close(self) -> None:
        """Send all queued jobs and wait for their results."""
        while self._gathering is not None or self._sending:
            gathering = [] if self._gathering is None else [self._gathering]
            await asyncio.wait([*gathering, *self._sending])

    async def _gather(self) -> None:
        await asyncio.sleep(self._gather_ms / 1_000)
        while self._waiting:
            await self._in_flight.acquire()
            batch = self._next_batch()
            sending = asyncio.create_task(self._deliver(batch))
            self._sending.add(sending)
            sending.add_done_callback(self._sent)
        self._gathering = None

    def _next_batch(self) -> list[_PendingJob]:
        size = 0
        for count, job in enumerate(self._waiting):
            size += job.size
            if count == MAX_BATCH or (count and size > _MAX_BATCH_BYTES):
                break
        else:
            count = len(self._waiting)
        batch, self._waiting = self._waiting[:count], self._waiting[count:]
        return [job for job in batch if not job.future.cancelled()]

    def _sent(self, sending: asyncio.Task[None]) -> None:
        self._sending.discard(sending)
        self._in_flight.release()

    async def _deliver(self, batch: list[_PendingJob]) -> None:
        if not batch:
            return
        try:
            results = await self._send([job.encoded for job in batch])
        except (errors.InvalidRequest, errors.NotFound, errors.PermissionDenied) as error:
            if len(batch) == 1:
                _reject(batch, error)
            else:
                half = len(batch) // 2
                await asyncio.gather(self._deliver(batch[:half]), self._deliver(batch[half:]))
        except errors.TimeballError as error:
            _reject(batch, error)
        except RuntimeError as error:  # the client is closed
            for job in batch:
                if not job.future.done():
                    job.future.set_exception(error)
        except BaseException:  # a bug, or the loop is closing: do not leave callers waiting
            for job in batch:
                if not job.future.done():
                    job.future.set_exception(errors.OutcomeUnknown(_INTERRUPTED))
            raise
        else:
            for job, result in zip(batch, results, strict=True):
                _resolve(job, result)


def _resolve(job: _PendingJob, result: JobCreated) -> None:
    if job.future.done():
        return
    if result.problem is not None:
        job.future.set_exception(errors.from_problem(result.problem))
    else:
        job.future.set_result(result)


def _reject(batch: list[_PendingJob], error: errors.TimeballError) -> None:
    for job in batch:
        if not job.future.done():
            job.future.set_exception(errors.from_problem(error.problem()))
