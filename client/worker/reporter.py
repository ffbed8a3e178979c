"""Sends a worker's reports in batches, and repeats them until they are acknowledged.

The token makes a report safe to repeat, so a worker gives up on one only if its API key is
rejected. Leases are kept alive until their report is acknowledged. A worker stops claiming while
`MAX_UNACKNOWLEDGED` reports or `MAX_LARGE_RESULTS` large results are outstanding, which bounds its
memory and the work that a crash repeats. Nor does it claim while an outcome is *overdue*, because
its lease has lapsed: the claim could get the same job, which would make the report stale.
"""

from __future__ import annotations

import asyncio
import gc
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from operator import attrgetter
from random import Random
from typing import Any, Generic, TypeVar

import msgspec
from msgspec.structs import replace

from timeball.client.api.stored_values import holds_values
from timeball.client.compatibility.older_servers import ReportFallback, lacks_route
from timeball.client.durable.errors import CheckpointError
from timeball.client.errors import ACCESS_ERRORS, Conflict, InvalidRequest, TimeballError
from timeball.client.handlers.context import NonRetryable, masker_of
from timeball.client.handlers.outcomes import RemoteError, ResultNotStored, failed, is_last_attempt
from timeball.client.handlers.run_hooks import OBSERVED, STORED
from timeball.client.messages import (
    MAX_BATCH,
    SMALL_VALUE_BYTES,
    Decline,
    Failure,
    Hold,
    Report,
    Success,
    Suspension,
)
from timeball.client.transport.encoding import Parts
from timeball.client.transport.failover import Backoff
from timeball.client.worker.failures import FailureNotifier
from timeball.client.worker.gathering import HOLD_S, may_wait_for_others
from timeball.client.worker.lease import Lease
from timeball.client.worker.shared import Shared
from timeball.client.worker.transfers import Transfers

log = logging.getLogger("timeball.worker")
_refusal = attrgetter("refusal")
_warnings = attrgetter("warnings")
_stored_bytes = attrgetter("stored_bytes")

MAX_UNACKNOWLEDGED = 6 * MAX_BATCH
MAX_LARGE_RESULTS = 32
_MAX_GARBAGE_BYTES = 32 * 1024 * 1024
_REJECTED = (400, 413, 422)
"""Statuses that blame the content of a request. Any other error may pass."""
_BUSY_S = 0.05
"""After this long without a report, a worker is idle."""
_NO_ROOM_S = 1.0
"""The pause before a suspension for which the cluster had no room is sent again."""

Item = TypeVar("Item")
Responses = Sequence[Report] | TimeballError
"""One response per lease, the rejection of a single lease's report, or that of the API key."""


class FollowUpsRefused(NonRetryable):
    """A completion with follow-ups is invalid as a whole, or the cluster is too old for it."""

    def __init__(self, cause: str) -> None:
        super().__init__(f"the handler finished, but its completion has follow-ups and {cause}")


class CompletionRefused(Exception):
    """The cluster has failed an attempt, because it refused its follow-ups or its result."""


class ReportQueue(Generic[Item]):
    """One kind of report. `sending` gets each batch first, and `settled` once it is acknowledged.

    One request is in flight, so batches grow with the round trip. Only a full batch goes beside it.
    A report waits `gather_ms` for others only if the previous batch was sent just before it, and
    the worker holds other leases. `held` counts the worker's leases. A report that is passed to
    `put_delayed` leaves with the next other report, or after `HOLD_S`.
    """

    def __init__(
        self,
        send: Callable[[Sequence[Item]], Awaitable[list[Report]]],
        settled: Callable[[list[Lease], Responses], None],
        gather_ms: int,
        rng: Random,
        held: Callable[[], int] = lambda: 0,
        sending: Callable[[list[Lease]], None] = lambda _: None,
    ) -> None:
        self.latency_s = 0.0
        """Moving average of the time until a batch is acknowledged."""
        self._send = send
        self._settled = settled
        self._gather_ms = gather_ms
        self._held = held
        self._sending = sending
        self._busy_until_s = 0.0
        self._rng = rng
        self._leases: list[Lease] = []
        self._items: list[Item] = []
        self._in_flight = 0
        self._batches: dict[int, tuple[list[Lease], list[Item]]] = {}
        """The batches of reports in flight."""
        self._sendable = asyncio.Event()
        self._delay_timer: asyncio.TimerHandle | None = None
        """Set while all of `_items` are held."""

    def put(self, lease: Lease, item: Item) -> None:
        self._leases.append(lease)
        self._items.append(item)
        if self._delay_timer is not None:
            self._end_delay()
        elif len(self._items) == (MAX_BATCH if self._in_flight else 1):
            self._sendable.set()

    def put_delayed(self, lease: Lease, item: Item) -> None:
        """Like `put`, for a report that may wait for those of the worker's other leases."""
        is_urgent = bool(self._items) and self._delay_timer is None
        is_last = len(self._items) + 1 >= min(self._held() - self._in_flight, MAX_BATCH)
        if is_urgent or is_last or not self._gather_ms:
            self.put(lease, item)
            return
        self._leases.append(lease)
        self._items.append(item)
        if self._delay_timer is None:
            self._delay_timer = asyncio.get_running_loop().call_later(HOLD_S, self._end_delay)

    def _end_delay(self) -> None:
        assert self._delay_timer is not None
        self._delay_timer.cancel()
        self._delay_timer = None
        self._busy_until_s = 0.0  # they have gathered already
        self._sendable.set()

    def __len__(self) -> int:
        return len(self._items) + self._in_flight

    def pending(self) -> list[tuple[Lease, Item]]:
        """List the reports that are not acknowledged; from any thread."""
        batches = [*self._batches.values(), (self._leases, self._items)]
        return [pair for leases, items in batches for pair in zip(leases, items, strict=False)]

    async def run(self) -> None:
        """Send reports until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                await self._sendable.wait()
                if self._items and len(self._items) < MAX_BATCH and not self._in_flight:
                    await asyncio.sleep(self._gather_ms / 1_000 if self._expects_more() else 0)
                while len(self._items) >= (MAX_BATCH if self._in_flight else 1):
                    leases = self._leases[:MAX_BATCH]
                    items = self._items[:MAX_BATCH]
                    del self._leases[:MAX_BATCH], self._items[:MAX_BATCH]
                    self._in_flight += len(items)
                    self._batches[id(leases)] = leases, items
                    group.create_task(self._deliver_and_measure(leases, items))
                    del items  # a report holds its stored values
                self._sendable.clear()

    def _expects_more(self) -> bool:
        delivery = self._leases[0].delivery
        if delivery.step is not None or delivery.durable is not None:
            return False  # the next steps, or a parent, may wait for it
        is_busy = asyncio.get_running_loop().time() < self._busy_until_s
        return is_busy and self._held() > len(self._items)

    async def _deliver_and_measure(self, leases: list[Lease], items: list[Item]) -> None:
        clock = asyncio.get_running_loop().time
        sent_s = clock()
        self._busy_until_s = sent_s + _BUSY_S
        self._sending(leases)
        await self._deliver(leases, items)
        del self._batches[id(leases)]
        took_s = clock() - sent_s
        self.latency_s += (took_s - self.latency_s) / 4 if self.latency_s else took_s
        if self._items and self._delay_timer is None:
            self._sendable.set()

    async def _deliver(self, leases: list[Lease], items: list[Item]) -> None:
        """Settle a batch. Halve a rejected one to find the bad item."""
        for places in (parts := Parts(range(len(items)))):
            part = slice(places[0], places[-1] + 1)
            responses = await self._responses(items[part])
            is_bad = isinstance(responses, TimeballError) and responses.http_status in _REJECTED
            if not (is_bad and parts.halve(places)):
                self._in_flight -= len(places)
                self._settled(leases[part], responses)

    async def _responses(self, items: list[Item]) -> Responses:
        """Send reports until they are acknowledged or rejected."""
        failures = 0
        while True:
            try:
                return await self._send(items)
            except TimeballError as error:
                if error.http_status in _REJECTED or isinstance(error, ACCESS_ERRORS):
                    return error
                log.warning("%d reports are not acknowledged yet: %s", len(items), error)
                await asyncio.sleep(Backoff().draw_ms(failures, self._rng) / 1_000)
                failures += 1


class Reporter:
    """Reports starts and outcomes, and counts and logs them.

    `started` gets a lease and whether the cluster has committed its start.
    """

    def __init__(
        self,
        shared: Shared,
        notifier: FailureNotifier,
        started: Callable[[Lease, bool], None],
        transfers: Transfers,
    ) -> None:
        self._transfers = transfers
        self.notifier = notifier
        self.cancel_claims: Callable[[], None] = lambda: None
        self._may_have_lapsed = False
        self._shared = shared
        self._keeper = shared.keeper
        self._counts = shared.counts
        self._describe = shared.describe
        self._started = started
        self._keep_logs = shared.options.keep_logs
        self._waiters: dict[Callable[[], None], None] = {}
        client = shared.client
        gather_ms = shared.options.gather_ms
        settle = self._settle
        rng = client.rng
        held = shared.keeper.leases.__len__
        sending = shared.gathering.before_reports
        self._starts = ReportQueue[Hold](self._send_starts, self._settle_starts, 0, rng)
        self._successes = ReportQueue[Success](
            ReportFallback[Success](client.complete),
            self._settle_successes,
            gather_ms,
            rng,
            held=held,
            sending=sending,
        )
        self._failures = ReportQueue[Failure](
            ReportFallback[Failure](client.fail),
            partial(settle, "failed"),
            gather_ms,
            rng,
            held=held,
            sending=sending,
        )
        self._releases = ReportQueue[Hold](
            ReportFallback[Hold](client.release), partial(settle, "released"), 0, rng
        )
        self._suspensions = ReportQueue[Suspension](
            ReportFallback[Suspension](self._send_suspensions),
            self._settle_suspensions,
            0,
            rng,
            sending=sending,
        )
        self._declines = ReportQueue[Decline](self._send_declines, self._settle_declines, 0, rng)
        self._if_refused: dict[Lease, Callable[[], None]] = {}
        self._large_results: set[Lease] = set()
        self._garbage_bytes = 0
        self.uploads: dict[asyncio.Task[None], Lease] = {}
        self._waiting_for_room = 0
        """Refused suspensions that will be sent again."""
        self.queues: Sequence[ReportQueue[Any]] = (
            self._starts,
            self._successes,
            self._failures,
            self._releases,
            self._suspensions,
            self._declines,
        )

    @property
    def unacknowledged(self) -> int:
        return sum(len(queue) for queue in self.queues) + self._waiting_for_room + len(self.uploads)

    def unreported(self) -> list[Lease]:
        """List the leases whose outcomes no node has accepted or refused yet."""
        queues = (self._successes, self._failures, self._suspensions)
        return [*self.uploads.values(), *(x for queue in queues for x, _ in queue.pending())]

    def unreported_successes(self) -> list[tuple[Lease, Success]]:
        """List the successes that wait for a node; from any thread."""
        return self._successes.pending()

    def on_lapsed_outcome(self) -> None:
        """Stop claiming, because the lease of an outcome has lapsed."""
        self._may_have_lapsed = True
        self.cancel_claims()

    def has_lapsed_outcome(self) -> bool:
        """Whether an outcome whose lease has lapsed waits for a node."""
        if self._may_have_lapsed:
            waiting = set(self.unreported()).difference(self.uploads.values())
            self._may_have_lapsed = any(lease.context.has_lapsed() for lease in waiting)
        return self._may_have_lapsed

    @property
    def allows_claims(self) -> bool:
        """False while too much is unacknowledged, or a claim could overtake a report."""
        if self._may_have_lapsed and self.has_lapsed_outcome():
            return False
        if len(self._large_results) >= MAX_LARGE_RESULTS and not self._transfers.are_waiting:
            return False
        outcomes = len(self._successes) + len(self._failures) + len(self._suspensions)
        outcomes += len(self._declines)
        return outcomes < MAX_UNACKNOWLEDGED and not self._releases

    @property
    def commit_latency_s(self) -> float:
        return self._successes.latency_s

    def postpone_for_store(self, leases: list[Lease]) -> None:
        """While too many values wait for the store, let it delay the jobs of their tasks only."""
        results = self._large_results
        runs = self._transfers.paused_runs
        if len(results) + len(runs) >= MAX_LARGE_RESULTS and self._transfers.are_waiting:
            waiting = {(lease.queue, lease.delivery.task) for lease in results | runs}
            for lease in leases:
                if (lease.queue, lease.delivery.task) in waiting:
                    self._transfers.postpone(lease)

    def call_when_acknowledged(self, callback: Callable[[], None]) -> None:
        """Call `callback` once, after the next batch is acknowledged."""
        self._waiters[callback] = None

    def start(self, lease: Lease) -> None:
        """Report that an attempt starts."""
        self._starts.put(lease, lease.id_and_token)

    def complete(self, lease: Lease, result: msgspec.Raw | None) -> None:
        """Report a success."""
        delivery = lease.delivery
        context = lease.context
        is_bare = context.follow_ups is None and context.output is None
        if is_bare and context.packed_progress is None and context.warnings is None:
            success = Success(delivery.execution_id, delivery.token, result, lease.started_wall_ms)
        else:
            success = self.success_of(lease, result)
        is_large = result is not None and len(result) > SMALL_VALUE_BYTES
        if is_large or (context.follow_ups is not None and holds_values(success)):
            self._large_results.add(lease)
            self._upload(lease, success, self._successes, self._settle_successes)
        elif lease.may_delay_success and may_wait_for_others(lease, success, self._keeper.now_ms()):
            self._successes.put_delayed(lease, success)
        else:
            self._successes.put(lease, success)

    def success_of(self, lease: Lease, result: msgspec.Raw | None) -> Success:
        """Return the report of a success, with all that its handler has added."""
        delivery = lease.delivery
        context = lease.context
        fields = context.annotations()
        if context.follow_ups is not None:
            fields |= context.follow_ups.fields()
        head = delivery.execution_id, delivery.token, result, lease.started_wall_ms
        return Success(*head, output=self.output(lease), **fields)

    def _upload(
        self,
        lease: Lease,
        report: Any,
        queue: ReportQueue[Any],
        settled: Callable[[list[Lease], Responses], None],
    ) -> None:
        """Queue a report once its values are in the store, so that an outage delays no other."""

        async def upload() -> None:
            try:
                queue.put(lease, await self._transfers.upload(lease, report))
            except TimeballError as error:
                settled([lease], error)

        self.uploads[task := asyncio.Task(upload())] = lease
        task.add_done_callback(self.uploads.pop)

    def release_uploads(self) -> None:
        """Give up the outcomes that are not in the store yet, so that they use no attempt."""
        for task, lease in self.uploads.items():
            if task.cancel():
                log.warning("%s will run again: its value is not stored", self._describe(lease))
                self._releases.put(lease, lease.release)

    def output(self, lease: Lease, has_failed: bool = False) -> str:
        """Return what is stored of an attempt's output."""
        output = lease.context.output
        with_logs = self._keep_logs == "all" or (has_failed and self._keep_logs == "failed")
        return output.text() if output is not None and (with_logs or output.of_command) else ""

    def fail(self, lease: Lease, error: BaseException) -> None:
        """Log and report a failed attempt."""
        failure = self.failure_of(lease, error)
        summary = f"{failure.error_type}: {failure.message}"
        planned = failure.retry_after_ms is not None  # `RetryLater` is not an error
        # Log handlers would render the exception itself, with any sensitive value in it.
        remote = isinstance(error, RemoteError) or masker_of(lease.context) is not None
        has_attempts = not is_last_attempt(lease.context)
        log.log(
            logging.INFO if planned and has_attempts else logging.ERROR,
            "%s failed%s: %s",
            self._describe(lease),
            " and is not retried" if failure.non_retryable and has_attempts else "",
            f"{summary}\n{failure.backtrace.rstrip()}" if remote and failure.backtrace else summary,
            exc_info=None if remote or error.__traceback__ is None else error,
            extra=STORED,
        )
        self.notifier.notify(lease, error)
        # With the line that was just logged, and what the notifier has added.
        output = self.output(lease, has_failed=True)
        self._failures.put(lease, replace(failure, output=output, **lease.context.annotations()))

    def failure_of(self, lease: Lease, error: BaseException) -> Failure:
        """Return the report of a failure, with all that its handler has added."""
        return Failure(
            lease.delivery.execution_id,
            lease.delivery.token,
            started_ms=lease.started_wall_ms,
            output=self.output(lease, has_failed=True),
            **failed(error, lease.context)._asdict(),
            **lease.context.annotations(),
        )

    def release(self, lease: Lease) -> None:
        """Return an execution to its queue without using an attempt."""
        lease.finished = True
        self._releases.put(lease, lease.release)
        self.notifier.notify_interrupted(lease)

    def decline(self, lease: Lease, report: Decline, if_refused: Callable[[], None]) -> None:
        """Leave an execution to workers with other code, unless it has waited for long enough."""
        lease.finished = True
        self._if_refused[lease] = if_refused
        self._declines.put(lease, report)

    def suspend(self, lease: Lease) -> None:
        """Report that a handler has suspended its execution."""
        durable = lease.context.durable
        assert durable is not None
        assert durable.suspension is not None
        report = replace(
            durable.suspension, output=self.output(lease), **lease.context.annotations()
        )
        if not lease.has_called_handler:
            report = replace(report, unstarted=True)
        if report.value is not None and holds_values(report):
            self._upload(lease, report, self._suspensions, self._settle_suspensions)
        else:
            self._suspensions.put(lease, report)

    def lose(self, lease: Lease) -> None:
        """Log a lost lease, for which there is no outcome to report."""
        lease.finished = True
        self._keeper.drop(lease)
        log.warning("%s lost its lease: %s", self._describe(lease), lease.context.loss)
        self._counts["lost"] += 1
        self.notifier.notify_interrupted(lease)
        self.free_values([lease])

    def _acknowledged(self) -> None:
        waiters = self._waiters
        self._waiters = {}
        for callback in waiters:
            callback()

    async def _send_starts(self, holds: Sequence[Hold]) -> list[Report]:
        """Take over the timeouts first. The cluster would count them from the start's commit, and
        a slow response or a blocked event loop could then end a last attempt that never ran."""
        keeper = self._keeper
        leases = (keeper.leases.get(hold.token) for hold in holds)
        timed = [lease for lease in leases if lease is not None and lease.delivery.timeout_ms]
        if timed and keeper.holds_timeouts is not False:
            await keeper.beat(timed, self._shared.client)
        return await self._shared.client.start(holds)

    async def _send_declines(self, declines: Sequence[Decline]) -> list[Report]:
        try:
            return await self._shared.client.decline(declines)
        except TimeballError as error:
            if not (isinstance(error, Conflict) or lacks_route(error)):
                raise
        return [Report(x.execution_id, "stale", 409, refusal="too old") for x in declines]

    def _settle_declines(self, leases: list[Lease], responses: Responses) -> None:
        for place, lease in enumerate(leases):
            if_refused = self._if_refused.pop(lease)
            if isinstance(responses, TimeballError) or responses[place].refusal:
                lease.finished = False
                if_refused()
            else:
                self._settle("released", [lease], [responses[place]])
        self._acknowledged()

    async def _send_suspensions(self, suspensions: Sequence[Suspension]) -> list[Report]:
        try:
            return await self._shared.client.suspend(suspensions)
        except Conflict as error:  # the cluster is too old, which no retry changes
            raise InvalidRequest(error.detail) from error

    def _settle_suspensions(self, leases: list[Lease], responses: Responses) -> None:
        if isinstance(responses, ACCESS_ERRORS):
            self._settle("suspended", leases, responses)
            return
        for place, lease in enumerate(leases):
            if isinstance(responses, TimeballError):
                why = str(responses)
            elif not (why := responses[place].refusal):
                self._settle("suspended", [lease], [responses[place]])
                continue
            elif responses[place].status == 429:
                log.warning("%s is not suspended yet: %s", self._describe(lease), why)
                self._waiting_for_room += 1
                asyncio.get_running_loop().call_later(_NO_ROOM_S, self._suspend_again, lease)
                continue
            self.fail(lease, CheckpointError(f"the cluster has refused to suspend it: {why}"))

    def _suspend_again(self, lease: Lease) -> None:
        self._waiting_for_room -= 1
        self.suspend(lease)

    def _settle_starts(self, leases: list[Lease], responses: Responses) -> None:
        for place, lease in enumerate(leases):
            verdict = "" if isinstance(responses, TimeballError) else responses[place].verdict
            self._started(lease, verdict in ("accepted", "duplicate"))
        self._acknowledged()

    def _settle_successes(self, leases: list[Lease], responses: Responses) -> None:
        if self._large_results:
            self._large_results.difference_update(leases)
        if isinstance(responses, TimeballError) and not isinstance(responses, ACCESS_ERRORS):
            kind = ResultNotStored if leases[0].context.follow_ups is None else FollowUpsRefused
            self.fail(leases[0], kind(f"the cluster rejected it ({responses})"))
        elif isinstance(responses, TimeballError) or not any(map(_refusal, responses)):
            self._settle("completed", leases, responses)
        else:
            for lease, response in zip(leases, responses, strict=True):
                if response.refusal:  # the cluster has failed the attempt
                    name = self._describe(lease)
                    what = "Result" if lease.context.follow_ups is None else "FollowUps"
                    why = response.refusal
                    log.error("%s failed: %sRefused: %s", name, what, why, extra=OBSERVED)
                    self.notifier.notify_refusal(lease, CompletionRefused(why))
                self._settle("failed" if response.refusal else "completed", [lease], [response])

    def _settle(self, outcome: str, leases: list[Lease], responses: Responses) -> None:
        """Count acknowledgements. "finished" and "unknown" mean that it ended before: no error."""
        self._keeper.drop_all(leases)
        if isinstance(responses, ACCESS_ERRORS):
            self._shared.fail(responses)
            for lease in leases:
                log.warning("cannot report %s, so its lease expires", self._describe(lease))
            refused = len(leases)
        elif isinstance(responses, TimeballError):
            name = self._describe(leases[0])
            log.error("the report of %s was rejected, so its lease expires: %s", name, responses)
            refused = 1
        else:
            stale = [one for one in responses if one.verdict == "stale" and not one.refusal]
            if any(map(_warnings, responses)):
                _log_warnings(leases, responses)
            for response in stale:
                if response.status == 429:
                    log.warning("%s runs again when its outcome has room", response.execution_id)
                else:
                    log.warning("%s was leased again: its report is ignored", response.execution_id)
            refused = len(stale)
        self._counts += Counter({outcome: len(leases) - refused, "refused": refused})
        if any(map(_stored_bytes, leases)):
            self.free_values(leases)
        self._acknowledged()

    def free_values(self, leases: list[Lease]) -> None:
        """A context outlives its run, and the collector of reference cycles counts no bytes."""
        for lease in filter(_stored_bytes, leases):
            self.notifier.after_hooks(lease, partial(self._free_values_of, lease))

    def _free_values_of(self, lease: Lease) -> None:
        lease.context.delivery = lease.delivery
        lease.context.task_call = None
        if lease.context.durable is not None:
            lease.context.durable.free_checkpoints()
        self._garbage_bytes += lease.stored_bytes
        if self._garbage_bytes > _MAX_GARBAGE_BYTES:
            self._garbage_bytes = 0
            asyncio.get_running_loop().call_soon(gc.collect)


def _log_warnings(leases: list[Lease], responses: Sequence[Report]) -> None:
    """Log the warnings that the cluster has added."""
    for lease, response in zip(leases, responses, strict=True):
        for text in response.warnings:
            lease.context.warn(text)
