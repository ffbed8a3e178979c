"""Lets concurrent `create` calls share requests.

A call is sent alone and at once, unless `MAX_IN_FLIGHT` requests are in flight. It then joins the
next batch, which is sent when one of them ends. A request counts for only `MAX_HOLD_MS`, so one
that is being retried delays no call for longer. The only call of a client does not come here.

A batch has one request id, so it is as safe to retry as a single create. Each call gets its own
result. A job that has found its queue full, or whose batch was rejected, is sent again alone. It
gets a new id only when no earlier request can create it: none was lost, or the cluster has accepted
a job under the batch's id, and so applies nothing else under it.
"""

import asyncio
import contextvars
import re
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from timeball.client import errors
from timeball.client.api.base import BaseClient
from timeball.client.messages import JobCreated, JobsCreated
from timeball.client.transport.encoding import encode
from timeball.client.transport.flow import HttpCall, Repeat, pausing
from timeball.client.transport.http1 import ClientClosed
from timeball.client.transport.injected import raise_if_injected

MAX_IN_FLIGHT = 4
"""With fewer, a few callers that each wait for their result would take turns, and be slower."""
MAX_HOLD_MS = 25
_HOLD_FRACTION = 20
"""A batch has the deadline of its first call, so later ones join only within this fraction of the
time limit."""
_MAX_REJECTIONS = 3
"""A response names one invalid job. After this many, all others are sent alone."""
_MAX_WEIGHT = 256 * 1024
"""A node writes a heavier batch in parts, and a job accepted in one says nothing of the others."""
_PLACE = re.compile(r"jobs\[(\d+)\]")
_INTERRUPTED = "the request for this job was interrupted; the job may have been created"
_REFUSED = "a response was lost, so the job may have been created. The repeat was refused: "
_FINAL_ERRORS = (errors.InvalidRequest, errors.NotFound, errors.Conflict)
"""A single create raises these even if it has lost a response."""


class _Request(NamedTuple):
    request_id: str
    call: HttpCall[JobsCreated]
    places: list[int]


class _Batch[E: (asyncio.Event, threading.Event)]:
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
        self.joined = self.weight = 0
        self.is_settled = False
        self.outcomes: dict[int, JobCreated | Exception] = {}
        """A job without an outcome is sent alone."""
        self._request: _Request | None = None
        """A request that may have been sent."""
        self._maybe_applied = False

    def left_ms(self, client: BaseClient) -> int:
        """Return the time that its calls have left."""
        return self.earliest_ms + client.timeout_ms - client._policy.now_ms()

    async def send(self, client: BaseClient) -> None:
        """Get the outcomes. After an interruption, another call of this repeats the request."""
        if self.is_settled:
            return
        # A request exists already only if an earlier sender was interrupted, perhaps after sending.
        self._maybe_applied = self._request is not None
        try:
            await self._send_together(client)
        except ClientClosed as error:
            self.outcomes = {place: ClientClosed(*error.args) for place in self.jobs.copy()}
        self.is_settled = True

    def outcome(self, place: int) -> JobCreated | Exception | None:
        """Return the result or error of a job, or None if it must be sent alone."""
        if not self.is_settled and self._request is not None:
            return errors.OutcomeUnknown(_INTERRUPTED)
        return self.outcomes.pop(place, None)

    async def _send_together(self, client: BaseClient) -> None:
        for _ in range(_MAX_REJECTIONS):
            if not self.jobs:
                return
            request = self._request = self._request or self._new_request(client)
            try:
                left_ms = self.left_ms(client)
                results = await send_batch(client, request.call, left_ms, self._maybe_applied)
                self._settle(results, request.places)
            except errors.TimeballError as error:
                # An error that a signal handler or gevent raised here must not fail the other
                # calls.
                raise_if_injected(error)
                if not _is_rejection(error):
                    self._fail(error, request.places)
                elif self._maybe_applied:  # by a node with other settings, or of another release
                    await self._supersede(client, request, error)
                elif self._leave_out_named(error, request.places):
                    self._request = None
                    continue
            return

    def _new_request(self, client: BaseClient) -> _Request:
        # A caller in another thread may withdraw its job meanwhile.
        jobs = self.jobs.copy()
        request_id = client.new_request_id()
        body = encode({"jobs": list(jobs.values()), "request_id": request_id})
        call = HttpCall("POST", "/v1/jobs/batch", JobsCreated, body, repeat=Repeat.ALWAYS_SAFE)
        return _Request(request_id, call._replace(on_lost=self._note_lost), list(jobs))

    def _note_lost(self) -> None:
        self._maybe_applied = True

    def _settle(self, results: list[JobCreated], places: list[int]) -> None:
        for place, result in zip(places, results, strict=True):
            if result.problem is None:
                self.outcomes[place] = result
            # A job that found no room gets no outcome. Its caller sends it alone, and a single
            # create waits for room.
            elif result.problem.status != 429:
                self.outcomes[place] = _single_error(errors.from_problem(result.problem))

    def _fail(self, error: errors.TimeballError, places: list[int]) -> None:
        if self._maybe_applied and not isinstance(error, errors.OutcomeUnknown):
            error = errors.OutcomeUnknown(_REFUSED + error.detail)
        self.outcomes = {place: _single_error(error) for place in places}

    def _leave_out_named(self, error: errors.TimeballError, places: list[int]) -> bool:
        """Take out the jobs that a rejection names. Return whether it names any."""
        named = {int(found[1]) for one in error.errors if (found := _PLACE.match(one.field))}
        for index in named.intersection(range(len(places))):
            self.jobs.pop(places[index], None)
        return bool(named)

    async def _supersede(
        self, client: BaseClient, lost: _Request, rejection: errors.TimeballError
    ) -> None:
        """Send one job after another under the id of a lost request, until one is accepted."""
        detail = _REFUSED + rejection.detail
        self.outcomes = {place: errors.OutcomeUnknown(detail) for place in lost.places}
        for index, place in enumerate(lost.places):
            if (job := self.jobs.get(place)) is None or self.left_ms(client) <= 0:
                continue
            call = _single_call(bytes(job), lost.request_id)
            try:
                self.outcomes[place] = await client._call(call, self.left_ms(client))
            except errors.TimeballError as error:
                raise_if_injected(error)
                if isinstance(error, errors.KeyReused):
                    continue  # perhaps the request id, by the lost request
                unknown = errors.OutcomeUnknown(_REFUSED + error.detail)
                self.outcomes[place] = error if isinstance(error, _FINAL_ERRORS) else unknown
            else:
                # The id is used up, so the lost request can create nothing. Without an outcome, the
                # other jobs are sent alone.
                for later in lost.places[index + 1 :]:
                    del self.outcomes[later]
                return


async def send_batch(
    client: BaseClient, call: HttpCall[JobsCreated], timeout_ms: int, was_lost: bool = False
) -> list[JobCreated]:
    """Send a batch of creates. While a lost request may yet arrive and find room, repeat it.

    The cluster need not remember a batch of which it has refused every job.
    """

    def note_lost() -> None:
        nonlocal was_lost
        was_lost = True
        if call.on_lost is not None:
            call.on_lost()

    now_ms = client._policy.now_ms
    watched = call._replace(on_lost=note_lost)
    deadline_ms = now_ms() + timeout_ms
    while True:
        try:
            results = (await client._call(watched, deadline_ms - now_ms())).results
        except (errors.Overloaded, errors.StorageFull, errors.Unavailable) as error:
            raise_if_injected(error)
            if was_lost:
                raise errors.OutcomeUnknown(_REFUSED + error.detail) from error
            raise
        if not was_lost or any(one.problem is None for one in results):
            return results
        refusals = [errors.from_problem(one.problem) for one in results if one.problem is not None]
        full = [x for x in refusals if isinstance(x, errors.Overloaded | errors.QueueDraining)]
        if not full:
            return results
        pause_ms = max(full[0].retry_after_ms, client._policy.backoff.base_ms)
        if isinstance(full[0], errors.QueueDraining) or now_ms() + pause_ms >= deadline_ms:
            raise errors.OutcomeUnknown(_REFUSED + full[0].detail)
        await client._transport.drive(pausing(pause_ms))


def _is_rejection(error: errors.TimeballError) -> bool:
    """Whether a request was refused for what it holds, so that some of its jobs may pass alone."""
    if isinstance(error, errors.OutcomeUnknown) and isinstance(
        error.__cause__, errors.TimeballError
    ):
        error = error.__cause__
    return 400 <= error.http_status < 500 and not isinstance(error, errors.Overloaded)


def _weight(job: bytes) -> int:
    """Return an upper bound of what a node counts for a one-time job when it splits a batch."""
    # Too high a bound only makes batches smaller. Too low a one would let a node split a batch.
    return 1_024 + 5 * len(job)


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


class CreateBatcher[E: (asyncio.Event, threading.Event)](ABC):
    """The creates of one client. With `gather_ms`, every call waits that long for others."""

    def __init__(self, event: Callable[[], E], gather_ms: int | None) -> None:
        self._event: Callable[[], E] = event
        self._gather_ms = gather_ms
        self._lock = threading.Lock()
        self._sent_ms: list[int] = []
        """When the requests that count as in flight were sent, oldest first."""
        self._open: _Batch[E] | None = None

    async def create(self, client: BaseClient, job: bytes) -> JobCreated:
        """Create an encoded one-time job. Raises what `Client.create` raises."""
        now_ms = client._policy.now_ms()
        with self._lock:
            batch = self._batch_for(client, _weight(job), now_ms)
            if batch is None:
                self._sent_ms.append(now_ms)
            else:
                place = batch.joined
                batch.jobs[place] = msgspec.Raw(job)
                batch.joined += 1
                batch.weight += _weight(job)
        if batch is None:
            try:
                return await client._call(_single_call(job, client.new_request_id()))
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
        if outcome is not None:
            return outcome
        return await client._call(_single_call(job, client.new_request_id()), batch.left_ms(client))

    @abstractmethod
    async def _wait(self, client: BaseClient, batch: _Batch[E]) -> None:
        """Wait until a batch has been sent, and see to it that it is."""

    def _batch_for(self, client: BaseClient, weight: int, now_ms: int) -> _Batch[E] | None:
        """Return the batch that a job joins; None if it is sent alone."""
        slack_ms = client.timeout_ms // _HOLD_FRACTION
        if (batch := self._open) is not None:
            if batch.weight + weight <= _MAX_WEIGHT and now_ms <= batch.earliest_ms + slack_ms:
                return batch
            batch.ready.set()
            self._open = None
        sent_ms = self._sent_ms
        hold_ms = min(MAX_HOLD_MS, slack_ms)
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
            # `_batch_for` may have dropped a request that took longer than the hold.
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


def _single_call(job: bytes, request_id: str) -> HttpCall[JobCreated]:
    return HttpCall("POST", "/v1/jobs", JobCreated, job, request_id, repeat=Repeat.ALWAYS_SAFE)
