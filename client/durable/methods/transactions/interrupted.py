"""Keeps a task from going on as if a transaction had been cancelled, when it has committed.

A time limit or a cancellation may come during the commit. It may also stop the replay of a call
that a worker has committed just before it died. So the database decides. If the call has committed,
its value is stored and the run suspends at once, before it stores the interruption. The next run
gets the value, and is interrupted after the call.
"""

import asyncio
from collections.abc import Awaitable
from concurrent.futures import Future
from contextlib import suppress

from timeball.client.durable.base.suspension import Suspended
from timeball.client.durable.methods.transactions.call import TransactionCall
from timeball.client.durable.observed.branches import SPREAD_STEPS
from timeball.client.durable.record.run_parts import RunCore, RunPart
from timeball.client.durable.replay.suspender import FULL_QUEUE_MS
from timeball.client.durable.replay.waits import Waits
from timeball.client.transport.scopes import current_loop


class InterruptedTransactions(RunPart):
    """The interrupted transactions of one lease. Any thread may have one."""

    def __init__(self, core: RunCore, waits: Waits) -> None:
        super().__init__(core)
        self._waits = waits
        self._guarded: set[TransactionCall] = set()
        self._in_doubt: set[Future[None]] = set()
        """One for each call whose row is being looked up."""

    @property
    def unfinished(self) -> bool:
        """Whether a transaction is running, or its row is being looked up."""
        return bool(self._guarded or self._in_doubt)

    async def guard(self, call: TransactionCall, finish: Awaitable[None], blocking: bool) -> None:
        """Await a call that has no stored outcome. If the run ends anyway, the next one decides."""
        self._guarded.add(call)
        try:
            await finish
        except GeneratorExit:
            raise
        except BaseException:
            # No lookup is needed if the call has failed for certain, or if the task cannot go on.
            if not (call.has_failed or self._decision.is_made or self._context.must_stop):
                resolved: Future[None] = Future()
                # A cancelled waiter in `wrap_future` would otherwise cancel it for all of them.
                resolved.set_running_or_notify_cancel()
                self._in_doubt.add(resolved)
                resolving = self._resolve(call, resolved, blocking)
                if blocking:
                    await resolving
                else:
                    # This task may be cancelled again, so the lookup runs in a task of its own.
                    self._waits.open_calls.record(resolving)
                await self.until_resolved(blocking)
            raise
        finally:
            self._guarded.discard(call)

    async def until_resolved(self, blocking: bool) -> None:
        """Hold back a branch that may be reacting to the same interruption."""
        if not blocking:
            # The cancellation may have yet to reach the transaction's branch through task groups.
            for _ in range(SPREAD_STEPS):
                await asyncio.sleep(0)
        for resolved in list(self._in_doubt):
            if not blocking:
                await asyncio.wrap_future(resolved)
            # A blocking call on an event loop must not wait, because the lookup may need that loop.
            elif current_loop() is None:
                resolved.result()
        self._decision.raise_if_made()

    async def _resolve(self, call: TransactionCall, resolved: Future[None], blocking: bool) -> None:
        # If the value cannot be stored now, the next run finds it in the row.
        delay_ms = FULL_QUEUE_MS
        try:
            with suppress(Exception, Suspended):  # the decision or the context has the error
                fields = await call.resolve(blocking)
                if fields is not None and await self._table.write(call, fields, blocking):
                    delay_ms = 0
                    self._table.collect_facts()
                    await self._table.store_facts(blocking)
        finally:
            # The transaction has committed, or nobody can tell. Either way the task must not see
            # the interruption.
            if not call.has_failed:
                self._decision.suspend(self._decision.report(delay_ms=delay_ms))
            self._in_doubt.discard(resolved)
            resolved.set_result(None)
