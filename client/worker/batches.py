"""Joins the leases of a batch into one call, and reports each when the call has ended.

The call takes one slot. If it fails as a whole, the calls that `handlers.batch_search` chooses
follow in that slot. Each call has the whole timeout. See `handlers.batches` for the handler.
"""

import asyncio
import logging
from collections.abc import Container
from contextlib import ExitStack, suppress
from contextvars import Context
from datetime import timedelta

from timeball.client.durable.base.suspension import Snooze
from timeball.client.handlers.batch_search import BatchSearch
from timeball.client.handlers.batches import begin_call, diagnose, end_call
from timeball.client.handlers.context import ExecutionCancelled
from timeball.client.handlers.error_frames import free_later
from timeball.client.handlers.outcomes import error_type_of, is_last_attempt
from timeball.client.handlers.timeouts import AttemptTimedOut
from timeball.client.messages import stored_size
from timeball.client.runtime.running import BATCH_NOTE
from timeball.client.store.references import places_in
from timeball.client.worker.lease import NEVER_MS, BatchCall, Lease, Outcome
from timeball.client.worker.signals import is_caused_by_exit
from timeball.client.worker.slots import SlotEnvironment, Slots
from timeball.client.worker.transfers import Transfers

log = logging.getLogger("timeball.worker")

MAX_STORED_BYTES = 64 * 1024 * 1024
"""A call gets no further job once its values from the object store have reached this size."""
_MAX_PAUSE_MS = 60_000
"""Jobs that must wait longer for their next call are snoozed, which frees the slot."""


def with_calls(leases: list[Lease], batch_tasks: Container[str]) -> list[Lease]:
    """Return leases in order, with one `BatchCall` in place of those that can share it."""
    groups: list[list[Lease]] = []
    growing: dict[object, list[Lease]] = {}
    stored_bytes: dict[object, int] = {}
    for lease in leases:
        delivery = lease.delivery
        batch = lease.delivery.batch
        # A cancelled job that only replays to clean up must not share a call that does real work.
        if batch is None or delivery.task not in batch_tasks or lease.context.cleaning_up:
            groups.append([lease])
            continue
        # A call has one timeout, so only jobs with equal ones can share it.
        key = (delivery.task, batch, delivery.batch_group, delivery.timeout_ms)
        group = growing.get(key)
        if group is None or len(group) >= batch.size or stored_bytes[key] >= MAX_STORED_BYTES:
            group = growing[key] = []
            groups.append(group)
            stored_bytes[key] = 0
        group.append(lease)
        if lease.needs_store:
            values = [delivery.payload, *(at[name] for at, name in places_in(delivery.payload))]
            stored_bytes[key] += sum(map(stored_size, values))
    return [group[0] if len(group) == 1 else BatchCall(group) for group in groups]


class BatchCalls:
    """What happens before and after the handler of a `BatchCall`, in the worker's loop."""

    def __init__(self, slots: Slots, environment: SlotEnvironment, transfers: Transfers) -> None:
        self._slots = slots
        self._keeper = environment.keeper
        self._access = environment.access
        self._transfers = transfers

    async def begin(self, call: BatchCall) -> None:
        """Start the jobs of a call, and load their values. Raises if none of them is left."""
        call.began_s = call.slot_taken_s
        call.started = True
        call.context.worker_access = self._access
        if call.search.pause_ms:
            await asyncio.sleep(call.search.pause_ms / 1_000)
        for job in call.jobs:
            if job.started and job.delivery.timeout_ms:  # an earlier call has paused its timeout
                job.start_timeout(self._keeper.now_ms())
                self._keeper.beat_by(job, job.beat_due_ms)
            try:
                self._slots.begin(job)
            except ExecutionCancelled as error:
                self._slots.report(job, error)
        if loading := [job for job in call.jobs if job.needs_store and not job.finished]:
            # The call waits for all downloads, so even a job without any has its timeout paused.
            with ExitStack() as stack:
                for job in call.jobs:
                    stack.enter_context(self._keeper.timeout_paused(job))
                await asyncio.gather(*map(self._load, loading))
        call.jobs = [job for job in call.jobs if not job.finished]
        if not call.jobs or call.context.must_stop:
            raise ExecutionCancelled
        begin_call(call.context, [job.context for job in call.jobs], call.search.is_last_call)

    async def _load(self, job: Lease) -> None:
        try:
            await self._transfers.load_values(job)
            job.needs_store = False
        except (Exception, Snooze) as error:  # noqa: BLE001 (it is that job's outcome)
            self._report(job, error)

    def end(self, call: BatchCall, ended: object) -> None:
        """Report the jobs that have an outcome, and start the next call for the others."""
        slots = self._slots
        context = call.context
        now_s = slots.end(call)
        outcomes = end_call(context, ended) if BATCH_NOTE in context.notes else {}
        decided = call.held
        call.held = {}
        jobs = [job for job in call.jobs if not job.finished]
        call.jobs = []
        self._pass_on_interruption(call, ended, jobs)
        undecided = []
        for job in jobs:
            if job.delivery.timeout_ms:
                job.check_timeout(int(now_s * 1_000))
            own = job.context
            # The handler runs under the call's context, so only that has recorded where it was.
            if isinstance(own.loss, AttemptTimedOut) and isinstance(context.loss, AttemptTimedOut):
                own.loss.stack = context.loss.stack
            if job.delivery.token in outcomes:
                decided[job] = outcomes[job.delivery.token]
            elif own.must_stop:
                slots.report(job, ExecutionCancelled())
            else:
                undecided.append(job)
        if undecided and isinstance(ended, BaseException):
            name = call.delivery.task
            kind = error_type_of(ended)
            log.info("%s: a call for %d jobs raised %s, so it is split", name, len(jobs), kind)
        self._pause_timeouts(undecided)
        has_last_attempt = any(is_last_attempt(job.context) for job in undecided)
        following = call.search.next_call(undecided, diagnose(context, ended), has_last_attempt)
        self._continue(call, following, decided)

    def _pass_on_interruption(self, call: BatchCall, ended: object, jobs: list[Lease]) -> None:
        """Stop or forfeit `jobs` with their call. A stop adds the jobs that await a later call."""
        context = call.context
        is_stopping = context.must_stop and bool(context.stopping)
        if is_stopping or (isinstance(ended, BaseException) and is_caused_by_exit(ended)):
            jobs += call.search.take_all()
            for job in jobs:
                job.context.stop()
        if context.is_void() or any(x.context.must_stop and x.context.is_void() for x in jobs):
            for job in jobs:  # the function may have left any of them undone
                job.context.forfeit()

    def _continue(self, call: BatchCall, jobs: list[Lease], decided: dict[Lease, Outcome]) -> None:
        """Report or hold the outcomes so far, and pass the slot to a call for `jobs`."""
        search = call.search
        if jobs and search.pause_ms > _MAX_PAUSE_MS:
            # In this task's context, the snooze would register itself with the call.
            snooze = Context().run(Snooze, timedelta(milliseconds=search.pause_ms))
            decided |= dict.fromkeys([*jobs, *search.take_all()], snooze)
            jobs = []
        # In an outage the outcomes are held and reported together, so the jobs stay one batch.
        if not search.suspects_outage:
            for job, outcome in decided.items():
                if not job.finished:
                    self._report(job, outcome)
            decided.clear()
        if not jobs:
            self._slots.finish(call, None)
            return
        # A job whose outcome is held must not time out during the calls for the others.
        self._pause_timeouts(list(decided))
        following = BatchCall(jobs, search)
        following.held = decided
        call.search = BatchSearch(0)  # it no longer stands for the jobs that wait
        self._slots.hand_over(call, following)

    def _pause_timeouts(self, jobs: list[Lease]) -> None:
        for job in jobs:
            if job.delivery.timeout_ms:
                job.limit_ms = NEVER_MS
                self._keeper.beat_by(job, self._keeper.now_ms())  # which moves its deadline

    def _report(self, job: Lease, outcome: Outcome) -> None:
        if isinstance(outcome, BaseException):
            # The error's traceback keeps the batch's values alive until its frames are freed.
            free_later(job.context, outcome)
        if isinstance(outcome, Snooze):
            if outcome.__traceback__ is None:  # a run ignores a snooze that was never raised
                with suppress(Snooze):
                    raise outcome
            outcome = job.context.start_durable().end(outcome)
        self._slots.report(job, outcome)
