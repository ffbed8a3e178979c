"""Sends one kind of a worker's reports in batches, and repeats each until it is acknowledged.

A report names its lease's fencing token, which makes it safe to repeat. Giving one up would run a
finished job again. So that happens only if a node rejects the report itself, or the API key.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from random import Random

from timeball.client.errors import ACCESS_ERRORS, TimeballError
from timeball.client.messages import MAX_BATCH, Report
from timeball.client.transport.encoding import Parts
from timeball.client.transport.failover import Backoff
from timeball.client.worker.gathering import HOLD_S
from timeball.client.worker.lease import Lease

log = logging.getLogger("timeball.worker")

_REJECTED = (400, 413, 422)
"""Statuses that blame the content of a request. Any other error may pass."""
_BUSY_S = 0.05
"""After this long without a report, a worker is idle."""

Responses = Sequence[Report] | TimeballError
"""One response per lease, the rejection of a single lease's report, or that of the API key."""


class ReportQueue[Item]:
    """One kind of report. `sending` gets each batch first, and `settled` once it is acknowledged.

    One request is in flight, so batches grow with the round trip. Only a full batch goes beside it.
    A report waits `gather_ms` for others only if some are likely to come, so that a lone job's
    result is not delayed. `count_leases` returns how many leases the worker has.

    `_leases` and `_items` are parallel lists of the unsent reports. Example: an idle worker sends A
    at once. B and C end during that round trip. They wait for A's response, and then `gather_ms`
    more if other handlers still run, and share the next request.
    """

    def __init__(
        self,
        send: Callable[[Sequence[Item]], Awaitable[list[Report]]],
        settled: Callable[[list[Lease], Responses], None],
        rng: Random,
        gather_ms: int = 0,
        count_leases: Callable[[], int] = lambda: 0,
        sending: Callable[[list[Lease]], None] = lambda _: None,
    ) -> None:
        self.latency_s = 0.0
        """Moving average of the time until a batch is acknowledged."""
        self._send = send
        self._settled = settled
        self._gather_ms = gather_ms
        self._count_leases = count_leases
        self._sending = sending
        self._busy_until_s = 0.0
        self._rng = rng
        self._leases: list[Lease] = []
        self._items: list[Item] = []
        self._in_flight = 0
        """The number of reports in flight."""
        self._batches: dict[int, tuple[list[Lease], list[Item]]] = {}
        """The batches in flight, by the `id` of their first list."""
        self._sendable = asyncio.Event()
        self._delay_timer: asyncio.TimerHandle | None = None
        """Set while all of `_items` have come from `put_delayed`."""

    def put(self, lease: Lease, item: Item) -> None:
        self._leases.append(lease)
        self._items.append(item)
        if self._delay_timer is not None:
            self._end_delay()
        elif len(self._items) == (MAX_BATCH if self._in_flight else 1):
            # Only the report that makes a batch worth sending has to wake `run`.
            self._sendable.set()

    def put_delayed(self, lease: Lease, item: Item) -> None:
        """Queue a report that leaves with the next one from `put`, or after `HOLD_S`.

        That saves a crowded leader requests. A `gather_ms` of 0 turns it off.
        """
        joins_urgent = bool(self._items) and self._delay_timer is None
        # Waiting gains nothing if no other lease can add a report, or if the batch is full.
        is_last = len(self._items) + 1 >= min(self._count_leases() - self._in_flight, MAX_BATCH)
        if joins_urgent or is_last or not self._gather_ms:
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
        # Not strict: the loop may have changed only one of two lists so far.
        return [pair for leases, items in batches for pair in zip(leases, items, strict=False)]

    async def run(self) -> None:
        """Send reports until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                await self._sendable.wait()
                if self._items and len(self._items) < MAX_BATCH and not self._in_flight:
                    # Even a sleep of 0 lets the reports of this loop iteration join.
                    await asyncio.sleep(self._gather_ms / 1_000 if self._expects_more() else 0)
                while len(self._items) >= (MAX_BATCH if self._in_flight else 1):
                    leases = self._leases[:MAX_BATCH]
                    items = self._items[:MAX_BATCH]
                    del self._leases[:MAX_BATCH], self._items[:MAX_BATCH]
                    self._in_flight += len(items)
                    self._batches[id(leases)] = leases, items
                    group.create_task(self._deliver_and_measure(leases, items))
                    del items  # or this frame would keep their values until the next batch
                self._sendable.clear()

    def _expects_more(self) -> bool:
        delivery = self._leases[0].delivery
        if delivery.step is not None or delivery.durable is not None:
            return False  # the next steps, or a parent, may wait for it
        is_busy = asyncio.get_running_loop().time() < self._busy_until_s
        return is_busy and self._count_leases() > len(self._items)

    async def _deliver_and_measure(self, leases: list[Lease], items: list[Item]) -> None:
        clock = asyncio.get_running_loop().time
        sent_s = clock()
        self._busy_until_s = sent_s + _BUSY_S
        self._sending(leases)
        await self._deliver(leases, items)
        del self._batches[id(leases)]
        took_s = clock() - sent_s
        if self.latency_s:
            self.latency_s += (took_s - self.latency_s) / 4
        else:
            self.latency_s = took_s
        if self._items and self._delay_timer is None:
            self._sendable.set()

    async def _deliver(self, leases: list[Lease], items: list[Item]) -> None:
        """Settle a batch. A node rejects a whole request for one bad item, which halving finds."""
        parts = Parts(range(len(items)))
        for places in parts:
            part = slice(places[0], places[-1] + 1)
            responses = await self._responses(items[part])
            is_bad = isinstance(responses, TimeballError) and responses.http_status in _REJECTED
            if is_bad and parts.halve(places):
                continue  # its halves come next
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
                # There is no limit on these repeats. Heartbeats keep the leases meanwhile.
                await asyncio.sleep(Backoff().draw_ms(failures, self._rng) / 1_000)
                failures += 1
