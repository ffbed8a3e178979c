"""Lets concurrent `create` calls share requests.

A call is sent alone and at once, unless `MAX_IN_FLIGHT` requests are in flight. It then joins the
next batch, which is sent when one of them ends. A request counts for only `MAX_HOLD_MS`, so one
that is being retried delays no call for longer.

A batch has one request id, so it is as safe to retry as a single create. Each call gets its own
result. A job is sent again, alone and under a new id, only if it certainly was not created: when it
has made the cluster reject the batch, or has found its queue full.
"""

from __future__ import annotations

import asyncio
import contextvars
import re
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Generic, TypeVar

import msgspec
from msgspec.structs import replace

from timeball.client import errors
from timeball.client.api.base import BaseClient
from timeball.client.messages import MAX_BATCH, MAX_BODY_BYTES, JobCreated, JobsCreated
from timeball.client.transport.flow import Call, Repeat, encode

MAX_IN_FLIGHT = 4
"""With fewer, a few callers that each wait for their result would take turns, and be slower."""
MAX_HOLD_MS = 25
_HOLD_FRACTION = 20
"""A batch has the deadline of its first call, so later ones join only within this fraction of the
time limit."""
_MAX_REJECTIONS = 3
"""A response names one invalid job. After this many, all others are sent alone."""
_MAX_BATCH_BYTES = MAX_BODY_BYTES - 4 * 1024
_PLACE = re.compile(r"jobs\[(\d+)\]")
_INTERRUPTED = "the request for this job was interrupted; the job may have been created"
_REFUSED = "a response was lost, so the job may have been created. The repeat was refused: "

E = TypeVar("E", asyncio.Event, threading.Event)


class _Batch(Generic[E]):
    """The jobs of one shared request, by their place in the order of joining."""

    def __init__(self, ready: E, earliest_ms: int, latest_ms: int) -> None:
        self.ready: E = ready
        """Set when it can be sent before `latest_ms`."""
        self.earliest_ms = earliest_ms
        self.latest_ms = latest_ms
        self.sending = threading.RLock()
        """Held by the thread that sends it. A signal handler in that thread may join the batch."""
        self.jobs: dict[int, msgspec.Raw] = {}
        """Without those whose callers have left."""
        self.joined = self.size = 0
        self.is_settled = False
        self.outcomes: dict[int, JobCreated | Exception] = {}
        """A job without an outcome is sent alone."""
        self._request: tuple[Call[JobsCreated], list[int]] | None = None
        """A request that may have been sent, and the places of its jobs."""
        self._maybe_applied = False

    def left_ms(self, client: BaseClient) -> int:
        """Return the time that its calls have left."""
        return self.earliest_ms + client.timeout_ms - client._policy.now_ms()

    async def send(self, client: BaseClient) -> None:
        """Get the outcomes. After an interruption, another call of this repeats the request."""
        if self.is_settled:
            return
        self._maybe_applied = self._request is not None
        for _ in range(_MAX_REJECTIONS):
            if not self.jobs:
                break
            call, places = self._request = self._request or self._new_request(client)
            try:
                results = (await client._call(call, self.left_ms(client))).results
            except errors.TimeballError as error:
                if self._settle_error(error, places):
                    break
                self._request = None
            except RuntimeError as error:  # the client is closed
                self.outcomes = {place: RuntimeError(*error.args) for place in places}
                break
            else:
                self._settle(results, places)
                break
        self.is_settled = True

    def outcome(self, place: int) -> JobCreated | Exception | None:
        """Return the result or error of a job, or None if it must be sent alone."""
        if not self.is_settled and self._request is not None:
            return errors.OutcomeUnknown(_INTERRUPTED)
        return self.outcomes.pop(place, None)

    def _new_request(self, client: BaseClient) -> tuple[Call[JobsCreated], list[int]]:
        jobs = self.jobs.copy()
        body = encode({"jobs": list(jobs.values()), "request_id": client.new_request_id()})
        call = Call("POST", "/v1/jobs/batch", JobsCreated, body, repeat=Repeat.ALWAYS_SAFE)
        return call._replace(on_lost=self._note_lost), list(jobs)

    def _note_lost(self) -> None:
        self._maybe_applied = True

    def _settle(self, results: list[JobCreated], places: list[int]) -> None:
        for place, result in zip(places, results, strict=True):
            if result.problem is None:
                texts = [_as_single(text) for text in result.warnings]
                self.outcomes[place] = replace(result, warnings=texts) if texts else result
            elif result.problem.status != 429:
                self.outcomes[place] = _single_error(errors.from_problem(result.problem))
            elif self._maybe_applied:  # the lost request may yet arrive, when there is room
                self.outcomes[place] = errors.OutcomeUnknown(_REFUSED + result.problem.detail)

    def _settle_error(self, error: errors.TimeballError, places: list[int]) -> bool:
        """Return False if only the jobs that the error names are out, and the rest can be sent."""
        if not 400 <= error.http_status < 500:
            self.outcomes = {place: _single_error(error) for place in places}
        elif self._maybe_applied:  # by a node with other settings, or of another release
            detail = _REFUSED + error.detail
            self.outcomes = {place: errors.OutcomeUnknown(detail) for place in places}
        else:
            named = {int(found[1]) for one in error.errors if (found := _PLACE.match(one.field))}
            for index in named.intersection(range(len(places))):
                self.jobs.pop(places[index], None)
            return not named
        return True


def _as_single(text: str) -> str:
    """Remove a job's place in its batch from a field name, or from a text that starts with one."""
    found = _PLACE.match(text)
    if found is None:
        return text
    rest = text[found.end() :]
    return rest[1:] if rest.startswith(".") else f"body{rest}"


def _single_error(error: errors.TimeballError) -> errors.TimeballError:
    """Return a copy of an error for one caller."""
    fields = [replace(one, field=_as_single(one.field)) for one in error.errors]
    problem = replace(error.problem(), detail=_as_single(error.detail), errors=fields)
    return errors.from_problem(problem)


class CreateBatcher(ABC, Generic[E]):
    """The creates of one client. With `gather_ms`, every call waits that long for others."""

    def __init__(self, event: Callable[[], E], gather_ms: int | None) -> None:
        self._event: Callable[[], E] = event
        self._gather_ms = gather_ms
        self._lock = threading.Lock()
        self._sent_ms: list[int] = []
        """When the requests that count as in flight were sent, oldest first."""
        self._open: _Batch[E] | None = None

    async def create(self, client: BaseClient, job: bytes) -> JobCreated:
        """Create an encoded job. Raises what `Client.create` raises."""
        now_ms = client._policy.now_ms()
        with self._lock:
            batch = self._batch_for(client, len(job), now_ms)
            if batch is None:
                self._sent_ms.append(now_ms)
            else:
                place = batch.joined
                batch.jobs[place] = msgspec.Raw(job)
                batch.joined += 1
                batch.size += len(job)
        if batch is None:
            try:
                return await client._call(_single_call(client, job))
            finally:
                self._ended(client, now_ms)
        try:
            await self._wait(client, batch)
        except BaseException:
            self._withdraw(batch, place)
            raise
        outcome = batch.outcome(place)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome or await client._call(_single_call(client, job), batch.left_ms(client))

    @abstractmethod
    async def _wait(self, client: BaseClient, batch: _Batch[E]) -> None:
        """Wait until a batch has been sent, and see to it that it is."""

    def _batch_for(self, client: BaseClient, size: int, now_ms: int) -> _Batch[E] | None:
        """Return the batch that a job joins; None if it is sent alone."""
        slack_ms = client.timeout_ms // _HOLD_FRACTION
        if (batch := self._open) is not None:
            has_room = batch.joined < MAX_BATCH and batch.size + size <= _MAX_BATCH_BYTES
            if has_room and now_ms <= batch.earliest_ms + slack_ms:
                return batch
            batch.ready.set()
            self._open = None
        sent_ms, hold_ms = self._sent_ms, min(MAX_HOLD_MS, slack_ms)
        while sent_ms and sent_ms[0] + hold_ms <= now_ms:
            del sent_ms[0]
        is_busy = len(sent_ms) >= MAX_IN_FLIGHT
        if is_busy or self._gather_ms is not None:
            earliest_ms = now_ms + (self._gather_ms or 0)
            latest_ms = max(earliest_ms, sent_ms[0] + hold_ms if is_busy else 0)
            self._open = _Batch(self._event(), earliest_ms, latest_ms)
        return self._open

    async def _send(self, client: BaseClient, batch: _Batch[E]) -> None:
        with self._lock:
            self._close(batch)
            self._sent_ms.append(now_ms := client._policy.now_ms())
        try:
            await batch.send(client)
        finally:
            self._ended(client, now_ms)

    def _ended(self, client: BaseClient, sent_ms: int) -> None:
        with self._lock:
            if sent_ms in self._sent_ms:
                self._sent_ms.remove(sent_ms)
            if self._open is not None and self._open.earliest_ms <= client._policy.now_ms():
                self._open.ready.set()

    def _withdraw(self, batch: _Batch[E], place: int) -> None:
        """Leave a job out of its batch, unless that has been sent."""
        with self._lock:
            batch.jobs.pop(place, None)
            if not batch.jobs:
                self._close(batch)

    def _close(self, batch: _Batch[E]) -> None:
        if self._open is batch:
            self._open = None


class LoopBatcher(CreateBatcher[asyncio.Event]):
    """For the tasks of one event loop. A batch is sent by a task of its own."""

    def __init__(self, gather_ms: int | None) -> None:
        super().__init__(asyncio.Event, gather_ms)
        self._senders: dict[_Batch[asyncio.Event], tuple[asyncio.Task[None], asyncio.Event]] = {}
        """Each with an event that is set when the task has ended."""

    async def flush(self) -> None:
        """Wait for the results of all batches."""
        while self._senders:
            await asyncio.wait([task for task, _ in self._senders.values()])

    async def _wait(self, client: BaseClient, batch: _Batch[asyncio.Event]) -> None:
        if batch not in self._senders:
            # In an empty context: the request belongs to no caller's trace or execution.
            task = asyncio.Task(self._send_when_ready(client, batch), context=contextvars.Context())
            task.add_done_callback(lambda _: self._sender_ended(batch))
            self._senders[batch] = task, asyncio.Event()
        await self._senders[batch][1].wait()

    async def _send_when_ready(self, client: BaseClient, batch: _Batch[asyncio.Event]) -> None:
        wait_s = (batch.latest_ms - client._policy.now_ms()) / 1_000
        timer = asyncio.get_running_loop().call_later(wait_s, batch.ready.set)
        await batch.ready.wait()
        timer.cancel()
        await self._send(client, batch)

    def _sender_ended(self, batch: _Batch[asyncio.Event]) -> None:
        self._close(batch)
        self._senders.pop(batch)[1].set()

    def _withdraw(self, batch: _Batch[asyncio.Event], place: int) -> None:
        super()._withdraw(batch, place)
        if not batch.jobs and batch in self._senders:
            self._senders[batch][0].cancel()


class ThreadBatcher(CreateBatcher[threading.Event]):
    """For the threads of one process. It blocks, and never suspends; see `SyncClient`.

    One of a batch's callers sends it. If that thread is interrupted, the next takes over.
    """

    def __init__(self) -> None:
        super().__init__(threading.Event, None)

    async def _wait(self, client: BaseClient, batch: _Batch[threading.Event]) -> None:
        with batch.sending:
            if not batch.is_settled:
                batch.ready.wait((batch.latest_ms - client._policy.now_ms()) / 1_000)
                await self._send(client, batch)


def _single_call(client: BaseClient, job: bytes) -> Call[JobCreated]:
    request_id = client.new_request_id()
    return Call("POST", "/v1/jobs", JobCreated, job, request_id, repeat=Repeat.ALWAYS_SAFE)
