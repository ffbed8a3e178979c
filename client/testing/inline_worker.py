"""Runs the due jobs of an inline cluster during the calls of its clients.

The coroutines here serve both kinds of caller. With `blocking` they never suspend, as in
`SyncClient`.
"""

import asyncio
import os
import time
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from timeball.client.api.sync_client import run_sync
from timeball.client.durable.base.sqlalchemy_writes import observe_sqlalchemy
from timeball.client.durable.base.suspension import Snooze
from timeball.client.durable.record.writers import RunWriter
from timeball.client.durable.replay.cleanup import is_empty_cleanup
from timeball.client.durable.run import DurableRun
from timeball.client.errors import TimeballError
from timeball.client.handlers.batch_search import BatchSearch
from timeball.client.handlers.batches import Outcomes, begin_call, call_delivery, diagnose, end_call
from timeball.client.handlers.context import ExecutionContext, RetryLater, WorkerAccess
from timeball.client.handlers.error_groups import is_only, unwrap_snooze
from timeball.client.handlers.executors import check_importable
from timeball.client.handlers.outcomes import (
    ResultNotStored,
    encode_result,
    failed,
    is_final,
    is_last_attempt,
    original_error,
)
from timeball.client.handlers.threads import observe_threads
from timeball.client.hooks.registry import adopting
from timeball.client.messages import (
    MAX_INSTANT_MS,
    CheckpointResult,
    CheckpointWrite,
    Delivery,
    Failure,
    Report,
    Success,
    Suspension,
)
from timeball.client.runtime.running import BATCH_NOTE
from timeball.client.tasks import BatchTask
from timeball.client.testing.catalog import Catalog
from timeball.client.testing.cluster import NotIdle
from timeball.client.testing.dormancy import has_ended
from timeball.client.testing.flask_rows import FlaskRows
from timeball.client.testing.inline_calls import call_async, call_blocking
from timeball.client.testing.inline_node import InlineNode, awaits_later_time
from timeball.client.testing.inline_waits import InlineWaits
from timeball.client.testing.lifespan import Lifespan
from timeball.client.testing.loops import TaskLoop
from timeball.client.testing.replay_check import ReplayChecks
from timeball.client.testing.transaction_keys import TransactionKeys
from timeball.client.testing.transport import DirectStream
from timeball.client.testing.virtual_time import TimeStood
from timeball.client.transport.flow import NoReply, Reply, Send, Steps, TrafficClass
from timeball.client.transport.guards import RealClusterForbidden
from timeball.client.transport.http import drive
from timeball.client.transport.scopes import current_loop
from timeball.client.worker.reporter import FollowUpsRefused

MAX_RUNS = 10_000
"""The most attempts in one call, beyond those of the jobs that were waiting when it began."""
_MAX_WAIT_S = 24 * 3_600
"""A wait that may last this long has, in effect, no limit."""
_THREAD_WAIT_S = 5.0
"""How long, in real time, a wait for a result lets the tasks of other threads run."""

_depth: ContextVar[int] = ContextVar("timeball_inline_depth", default=0)
"""The number of inline tasks that the caller is inside of."""


class Rules(NamedTuple):
    """When jobs run, and what becomes of their errors; see `ImmediateCluster`."""

    immediate: bool
    retry: bool
    raise_errors: bool
    check_replays: bool | None = None


class InlineWorker:
    """Claims, runs and reports executions, one at a time for each caller."""

    access: WorkerAccess

    def __init__(
        self, node: InlineNode, catalog: Catalog, rules: Rules, lifespan: Lifespan
    ) -> None:
        # A real worker installs these too, so a task gets the same warnings in its test.
        observe_threads()
        observe_sqlalchemy()
        self.errors: list[BaseException] = []
        """Of all failed attempts."""
        self.raised: list[BaseException] = []
        """Those that were raised to a caller."""
        self.replay_checks = ReplayChecks(rules.check_replays)
        self.task_loop = TaskLoop()
        self._transaction_keys = TransactionKeys()
        self._flask_rows = FlaskRows()
        self._node = node
        self._catalog = catalog
        self._rules = rules
        self._lifespan = lifespan
        self._running: set[int] = set()
        self._outcomes: Outcomes = {}
        self._waits = InlineWaits(self._write_blocking)

    async def send(self, send: Send, blocking: bool) -> Reply | NoReply:
        """Send a client's request, and run what it makes due or waits for."""
        if send.headers.get("Prefer", "").startswith("wait="):
            return await self._wait(send, blocking)
        awaits_bulk = send.path.startswith("/v1/bulk/")  # which makes its changes meanwhile
        is_search = send.path.startswith(("/v1/erasures/", "/v1/store/"))  # which may be slow
        if send.traffic is TrafficClass.POLLS and not (awaits_bulk or is_search):
            raise RuntimeError("a Worker cannot use an inline cluster: use a virtual cluster")
        # A job that a task enqueues runs after that task, unless the task waits for it.
        claim = self._rules.immediate and (send.method != "GET" or awaits_bulk) and not _depth.get()
        reply, delivery = self._node.step(self._node.send(send, claim))
        await self._run_from(delivery, blocking)
        return reply

    @contextmanager
    def holding_jobs(self) -> Iterator[None]:
        """Run the jobs that a block creates only when it has ended."""
        outer = _depth.set(_depth.get() + 1)
        try:
            yield
        finally:
            _depth.reset(outer)
        if self._rules.immediate and not _depth.get():
            run_sync(self.run_due(blocking=True))

    async def run_due(self, blocking: bool) -> None:
        """Run executions until none is due."""
        await self._run_from(self._node.step(self._node.claim()), blocking)

    async def run_until(self, instant_ms: int, blocking: bool) -> None:
        """Advance the clock, and run each execution at its due time."""
        node = self._node
        await self.run_due(blocking)
        while node.cluster.now_ms < instant_ms:
            node.step(node.move_to(min(node.step(node.next_due_ms()) or instant_ms, instant_ms)))
            await self.run_due(blocking)

    async def _wait(self, send: Send, blocking: bool) -> Reply | NoReply:
        """Serve a long poll for a result: run jobs and advance the clock until there is one."""
        node = self._node
        headers = dict(send.headers)
        wait_s = float(headers.pop("Prefer").removeprefix("wait="))
        by_ms = node.cluster.now_ms + round(wait_s * 1_000)
        threads_until_s = time.monotonic() + _THREAD_WAIT_S
        while True:
            reply, _ = node.step(node.send(send._replace(headers=headers), claim=False))
            if has_ended(reply) or node.cluster.now_ms >= by_ms:
                return reply
            # A recording cluster runs nothing unasked,
            # but a running task may wait for its own jobs.
            if not (self._rules.immediate or self._running):
                raise AssertionError(
                    "the test waits for a result, reply or stream of a job that has only been "
                    "recorded: call run_due() or run_until_idle() first, or use ImmediateCluster; "
                    "to read what a stream has so far, pass follow=False; for a reply, call "
                    "send_message, run_due() and then ask, with the same message_id"
                )
            self._waits.give_up()
            if delivery := node.step(node.claim()):
                await self._run_from(delivery, blocking)
            elif len(self._running) > _depth.get() and time.monotonic() < threads_until_s:
                # A task that is not among the callers runs in another thread, and may yet give the
                # result. Moving the clock could time it out.
                if blocking:
                    time.sleep(0.001)  # noqa: ASYNC251
                else:
                    await asyncio.sleep(0.001)
            else:
                due_ms = node.step(node.next_due_ms())
                now_ms = node.cluster.now_ms
                left = node.step(node.unfinished())
                waits = any(now_ms < each.due_ms < MAX_INSTANT_MS for each in left)
                waits |= any(awaits_later_time(each, now_ms) for each in left)
                waits |= node.step(node.next_deadline_ms()) < MAX_INSTANT_MS
                if wait_s == _MAX_WAIT_S and not waits and (due_ms or by_ms) >= by_ms:
                    raise TimeStood(
                        "the test waits for a job that cannot run: check that its task is "
                        "imported or listed in `tasks=`, that neither it nor its queue is paused, "
                        "and that it does not wait for a message"
                    )
                node.step(node.move_to(min(due_ms or by_ms, by_ms)))

    async def _run_from(self, delivery: Delivery | None, blocking: bool) -> None:
        """Run this delivery and all that are due after it. Then raise the first error."""
        node = self._node
        errors = []
        retrying: set[str] = set()
        runs_left = MAX_RUNS + len(node.recorded)
        batch: list[ExecutionContext] = []
        while delivery is not None:
            if others := node.batches.pop(delivery.token, None):
                batch = list(map(ExecutionContext, [delivery, *others]))
                await self._call_batch(batch, blocking)
            context = batch.pop(0) if batch else ExecutionContext(delivery)
            runs_left -= 1
            self._flask_rows.note_job()
            self._running.add(delivery.token)
            try:
                error, following = await self._attempt(
                    context, blocking, claim=runs_left > 0 and not batch
                )
            finally:
                self._running.remove(delivery.token)
            retrying.discard(delivery.job_id)
            if error is not None:
                # The test expects the task's own exception, and not the worker's wrapper.
                real = original_error(error)
                real.add_note(
                    f"In task {delivery.task!r}, attempt {delivery.attempt} of "
                    f"{delivery.max_attempts}, which the test ran inline."
                )
                self.errors.append(real)
                if not is_final(error, context) and self._rules.retry:
                    retrying.add(delivery.job_id)
                elif is_final(error, context) or not is_only(real, RetryLater):
                    # `RetryLater` is left out while attempts remain,
                    # because the task asks for it on purpose.
                    errors.append(real)
            if not runs_left:
                raise NotIdle(
                    f"more than {MAX_RUNS} attempts ran in one call, the last of task "
                    f"{delivery.task!r}: does a task enqueue itself, or retry without end?"
                ) from error
            delivery = batch[0].delivery if batch else following or self._next_retry(retrying)
        if not _depth.get():
            self._flask_rows.refresh(lambda: False)
        if errors and self._rules.raise_errors:
            for other in errors[1:10]:
                errors[0].add_note(f"Another task then failed too: {other!r}")
            self.raised.append(errors[0])
            raise errors[0]

    def _next_retry(self, job_ids: set[str]) -> Delivery | None:
        """Advance the clock until something can be claimed, while one of these jobs waits."""
        node = self._node
        while job_ids and any(str(e.job.id) in job_ids for e in node.step(node.unfinished())):
            if (due_ms := node.step(node.next_due_ms())) is None:
                break
            node.step(node.move_to(due_ms))
            if delivery := node.step(node.claim()):
                return delivery
        return None

    async def _attempt(
        self, context: ExecutionContext, blocking: bool, *, claim: bool
    ) -> tuple[BaseException | None, Delivery | None]:
        """Run and report an attempt. Return its error, and the next delivery."""
        delivery = context.delivery
        try:
            result = await self._call(context, blocking)
            if isinstance(result, Suspension):
                report, following = self._report(context, result, claim)
                assert not report.refusal, report.refusal
                return None, following
            success = Success(delivery.execution_id, delivery.token, result)
            if context.follow_ups is not None:
                success = replace(success, **context.follow_ups.fields())
            try:
                report, following = self._report(context, success, claim)
            except TimeballError as rejection:
                kind = ResultNotStored if context.follow_ups is None else FollowUpsRefused
                raise kind(f"the cluster rejected it ({rejection})") from rejection
        except (Exception, SystemExit) as error:  # noqa: BLE001 (it is the attempt's outcome)
            fields = failed(error, context)._asdict()
            failure = Failure(delivery.execution_id, delivery.token, **fields)
            return error, self._report(context, failure, claim)[1]
        if report.refusal:
            return RuntimeError(f"the cluster refused the completion: {report.refusal}"), following
        return None, following

    def _report(
        self, context: ExecutionContext, outcome: Success | Failure | Suspension, claim: bool
    ) -> tuple[Report, Delivery | None]:
        outcome = replace(outcome, **context.annotations())
        report, following = self._node.step(self._node.report(outcome, claim))
        for text in report.warnings:
            context.warn(text)
        return report, following

    async def _call_batch(self, jobs: list[ExecutionContext], blocking: bool) -> None:
        """Call a batch task as a worker does, and leave the outcome of each job for `_call`."""
        first = jobs[0].delivery
        if not isinstance(self._catalog.find(first.queue, first.task), BatchTask):
            return
        part = [job for job in jobs if not job.cleaning_up]
        search = BatchSearch[ExecutionContext](first.token)
        while part:  # without pauses, because the clock stands still
            call = ExecutionContext(call_delivery(part[0].delivery))
            begin_call(call, part, search.is_last_call)
            for job in part:
                job.worker_access = self.access
            ended: object
            try:
                ended = await self._call(call, blocking)
            except (Exception, Snooze, SystemExit) as error:  # noqa: BLE001 (the call's outcome)
                ended = error
            outcomes = end_call(call, ended)
            self._outcomes |= outcomes
            undecided = [job for job in part if job.token not in outcomes]
            has_last_attempt = any(map(is_last_attempt, undecided))
            part = search.next_call(undecided, diagnose(call, ended), has_last_attempt)

    async def _call(
        self, context: ExecutionContext, blocking: bool
    ) -> msgspec.Raw | Suspension | None:
        task = self._catalog.find(context.queue, context.delivery.task)
        assert task is not None, "only jobs with a known task are claimed"
        # The task runs inline, but one that a worker's process could not import must fail its test.
        handler = check_importable(task.handling, f"the task {task.name!r}")
        handler = self.replay_checks.wrap(self._transaction_keys.wrap(handler, context), context)
        middleware = task.app.middleware if task.app else ()
        writer = RunWriter(
            self._write, self._write_blocking, may_block_loop=handler.run_in != "loop"
        )
        writer = writer._replace(handover_of=self._node.handover_of)
        context.worker_access = self.access._replace(durable=partial(DurableRun, writer))
        assert self.access.target is not None
        self.access.target.waits[context.queue] = self._waits
        outer = _depth.set(_depth.get() + 1)
        result: object
        try:
            if is_empty_cleanup(context.delivery):
                # The job is cancelled,
                # and a handler without durable calls would do all of its work.
                context.start_durable().skip_replay()
            if context.token in self._outcomes:
                if isinstance(result := self._outcomes.pop(context.token), BaseException):
                    raise result
            else:
                with adopting(self._lifespan.variables):
                    if blocking or self._is_outside_loop_of_hooks():
                        result = call_blocking(handler, middleware, context, self.task_loop)
                    else:
                        result = await call_async(handler, middleware, context)
        except BaseException as error:
            is_snooze = isinstance(unwrap_snooze(error), Snooze) and BATCH_NOTE not in context.notes
            if context.durable is None and not is_snooze:
                raise
            result = context.start_durable().end(unwrap_snooze(error))
            if isinstance(result, Exception) and result is not error:
                raise result from error  # the run has decided on another error
            if not context.suspending or isinstance(error, KeyboardInterrupt):
                raise
        finally:
            _depth.reset(outer)
        if context.durable is not None:
            context.durable.end(None)
            if context.durable.suspension is not None:
                return context.durable.suspension
        return None if result is None else encode_result(result)

    def _is_outside_loop_of_hooks(self) -> bool:
        """The connections that start-up hooks open work only in their own event loop."""
        return self._lifespan.has_hooks and current_loop() is not self.task_loop.loop

    async def _write(self, item: CheckpointWrite) -> CheckpointResult:
        return self._write_blocking(item)

    def _write_blocking(self, item: CheckpointWrite) -> CheckpointResult:
        return self._node.step(self._node.write_checkpoint(item))


class InlineTransport:
    """The transport of every `SyncClient` (`blocking`) or every `Client` of an inline cluster."""

    max_wait_s = _MAX_WAIT_S
    """The length of one long poll for a result."""

    def __init__(self, node: InlineNode, worker: InlineWorker, *, blocking: bool) -> None:
        self._node = node
        self._worker = worker
        self._blocking = blocking
        self._pid = os.getpid()

    async def drive[T](self, steps: Steps[T]) -> T:
        """Run a flow; return its value, or raise its exception or that of a task."""
        node = self._node
        if os.getpid() != self._pid:
            # The child has only a copy of the node, so the test would never see its jobs.
            raise RealClusterForbidden("a forked process cannot use the test's cluster")

        async def pause(seconds: float) -> None:
            # A client's deadlines count on the cluster's clock, which a real sleep would not move.
            node.step(node.move_to(node.cluster.now_ms + round(1_000 * seconds)))

        return await drive(steps, partial(self._worker.send, blocking=self._blocking), pause)

    async def open(self, send: Send) -> DirectStream | Reply | NoReply:
        """Send a request for a stream; anything but a success is read whole."""
        execution, is_stream, rest = send.path.partition("/streams/")
        if is_stream and "follow=false" not in rest:  # no job can run while the test reads
            # A reader with a limit needs a moment to read what exists by then.
            wait_s = min((send.left_ms - 1) / 1_000, _MAX_WAIT_S) if send.left_ms else _MAX_WAIT_S
            headers = {"Accept": "application/msgpack", "Prefer": f"wait={wait_s}"}
            wait = send._replace(path=execution, headers={**send.headers, **headers})
            while not has_ended(await self._worker.send(wait, self._blocking)):
                if wait_s < _MAX_WAIT_S:
                    send = send._replace(path=send.path.replace("follow=true", "follow=false"))
                    break
        return await self._step(self._node.cluster.way.open(send, self._step))

    async def close(self) -> None:
        """Do nothing: the cluster's clients share this transport."""

    async def _step[T](self, work: Coroutine[Any, Any, T]) -> T:
        return self._node.step(work)
