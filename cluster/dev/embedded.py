"""The node of a virtual cluster: a real node without sockets, peers, disk or monitoring.

This is the only server module that `timeball.client.testing` imports, so it re-exports what that
needs. Log entries are not spaced out, and nothing is leased ahead of its due time, so tests are
exact to the millisecond. The dispatcher checks the clock daily, because only `set_clock`
steps it. The archive is in memory.
"""

import asyncio
import random
import shutil
import tempfile
import weakref
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from timeball.client.messages import MAX_INSTANT_MS
from timeball.cluster.archive.links import InlineLink, Location
from timeball.cluster.config import (
    DEVELOPMENT_STORE,
    Address,
    LimitsSection,
    NodeSettings,
    Process,
    Settings,
)
from timeball.cluster.derived.failures import StateObserver
from timeball.cluster.dev.liveness import Liveness
from timeball.cluster.dev.rule_checks import RuleChecks
from timeball.cluster.dev.single_node_consensus import TERM, SingleNodeConsensus
from timeball.cluster.http.messages import Request, Response, Stream, StreamBroken
from timeball.cluster.server.node import DISPATCH, Node
from timeball.cluster.state.machine import ApplyResult
from timeball.cluster.state.model.records import (
    AT_INSTANT,
    Execution,
    ExecutionState,
    Job,
    JobState,
)
from timeball.cluster.state.model.timetables import waits
from timeball.cluster.state.schema.operations import PauseJob, ResumeJob, RewindLogTime
from timeball.cluster.wire.ids import encode_execution_id
from timeball.cluster.wire.timestamps import parse_timestamp

__all__ = [
    "AT_INSTANT",
    "URL",
    "EmbeddedNode",
    "Execution",
    "ExecutionState",
    "Request",
    "Response",
    "Stream",
    "StreamBroken",
    "encode_execution_id",
    "parse_timestamp",
]

NAME = "virtual"
URL = "http://virtual:80"
_LOOK_MS = 24 * 3_600_000
_ADDRESS = Address("virtual", 80)


class _ChangeObserver(StateObserver):
    def __init__(self, changed: Callable[[ApplyResult], None]) -> None:
        self._changed = changed

    def on_entry(self, index: int, applied: ApplyResult) -> None:  # noqa: ARG002
        self._changed(applied)


class EmbeddedNode(Node):
    """A node that leads from its start on. `changed` is called after each entry.

    Without `gathers_batches`, no batch waits for more jobs.
    """

    def __init__(
        self,
        wall_clock_ms: Callable[[], int],
        changed: Callable[[], None],
        queues: Sequence[str] | None,
        seed: int,
        gathers_batches: bool = True,
    ) -> None:
        self._directory = Path(tempfile.mkdtemp(prefix="timeball-test-"))
        # This also removes the directory if a test never stops the node.
        self._remove = weakref.finalize(self, shutil.rmtree, self._directory, ignore_errors=True)
        settings = Settings(
            path=self._directory / NAME,
            name=NAME,
            secret=b"",
            nodes=(NodeSettings(NAME, _ADDRESS, _ADDRESS),),
            queues=None if queues is None else frozenset(queues),
            limits=LimitsSection(),
            process=Process(commit_spacing_ms=0),
        )
        super().__init__(
            settings,
            NAME,
            wall_clock_ms=wall_clock_ms,
            clock=asyncio.get_running_loop().time,
            rng=random.Random(seed),
            member=lambda machine: SingleNodeConsensus(NAME, machine),
            archive=Location(InlineLink()),
            dispatch=replace(
                DISPATCH,
                packs=False,
                max_batch_wait_ms=DISPATCH.max_batch_wait_ms if gathers_batches else 0,
                lookahead_ms=0,
                lookahead_span_ms=0,
                lookahead_span_max_ms=0,
                max_sleep_ms=_LOOK_MS,
                horizon_ms=2 * _LOOK_MS,
            ),
        )
        self.group.consensus.add_observer(_ChangeObserver(lambda _: changed()))
        self.liveness = Liveness(self.group.services)
        self.rule_checks = RuleChecks(
            self.group.services, self.scheduled, self.liveness.next_lapse_s
        )
        self.group.notifier.wait_for_check = self.rule_checks.wait
        self._delayed: dict[Execution, tuple[int, int]] = {}
        """The delays that a switch into the past found: their tokens, and ends in loop time."""

    async def start(self) -> None:
        """Become the leader, without opening any port or file."""
        await self.group.start()

    def add_store(self) -> None:
        """From now on, name a temporary directory as the clients' object store."""
        (self._directory / DEVELOPMENT_STORE).mkdir(exist_ok=True)

    async def stop(self) -> None:
        """Step down, which rejects the waiting claims."""
        await self.group.stop()
        self._remove()

    async def set_clock(self, step: Callable[[], None], is_switch: bool) -> None:
        """Call `step`, which sets the wall clock, and take the new time without any passing.

        With `is_switch`, it is another clock, so the time in between has not passed: schedules do
        not catch up with it, and finished jobs do not age by it. A delay that began before a switch
        into the past goes on after the switch back.
        """
        group = self.group
        log = self.group.consensus
        group.log_time.suspend()
        # Entries in flight must be applied before the clock steps.
        while group.commit.pending or log.applied_index < log.commit_index:  # noqa: ASYNC110 (brief)
            await asyncio.sleep(0)
        # Schedules are paused across a switch, so that they do not catch up with the time between.
        schedules = list(self._active_schedules()) if is_switch else []
        for job in schedules:
            await group.commit.propose(PauseJob(job))
        before_ms = self.wall_clock_ms()
        step()
        if is_switch:
            self._switched(before_ms)
        # Log time never goes back by itself, and a leader does not serve while it is far ahead.
        if group.log_time.ahead_ms:
            await group.commit.propose(RewindLogTime(self.wall_clock_ms()))
            group.commit.forget_log_time()
        for job in schedules:
            await group.commit.propose(ResumeJob(job))
        group.log_time.resume(TERM)
        while log.leading_term and not group.serving:  # noqa: ASYNC110 (as above)
            await asyncio.sleep(0)

    def _switched(self, before_ms: int) -> None:
        now_ms = self.wall_clock_ms()
        loop_ms = round(asyncio.get_running_loop().time() * 1_000)
        state = self.group.state
        archive = self.group.archive
        delayed = self._delayed
        self._delayed = {}
        for each in self._left(lambda each: before_ms < each.due_ms < MAX_INSTANT_MS):
            if now_ms < before_ms and _is_delayed(each):
                self._delayed[each] = each.token, loop_ms + each.due_ms - before_ms
            elif each in delayed and each.token == delayed[each][0]:
                state.set_due_outside_log(each, now_ms + max(delayed[each][1] - loop_ms, 0))
        if now_ms > before_ms and archive is not None and state.oldest_finished(1):
            archive.postpone_expiry()

    def _active_schedules(self) -> Iterator[int]:
        after = None
        while True:
            page = self.group.state.list_jobs(after=after, state=JobState.ACTIVE)
            yield from (job.id for job in page.items if job.recurrence and job.recurrence.moves)
            if (after := page.next_after) is None:
                return

    # --- what is left to do ------------------------------------------------------------------

    def due(self) -> list[Execution]:
        """Return the executions that are due or leased."""
        now_ms = self.wall_clock_ms()
        return self._left(lambda execution: execution.due_ms <= now_ms)

    def open(self) -> list[Execution]:
        """Return all unfinished executions, except a recurring job's future occurrences."""
        now_ms = self.wall_clock_ms()
        return self._left(
            lambda execution: (
                execution.job.recurrence is None
                or execution.token > 0
                or execution.due_ms <= now_ms
            )
        )

    def scheduled(self) -> list[Execution]:
        """Return all unfinished executions, including a recurring job's planned occurrences."""
        return self._left(lambda _: True)

    def next_due_ms(self) -> int:
        """Return when an execution is due or reaches its deadline; `MAX_INSTANT_MS` if none does.

        One that is overdue counts only if its queue is active and has a worker, and if it does
        not wait for another run of its schedule.
        """
        now_ms = self.wall_clock_ms()
        services = self.group.services
        has_worker = services.dispatcher.workers().has_worker

        def counts(execution: Execution) -> bool:
            queue = execution.job.queue
            is_served = has_worker(queue) and not services.state.is_paused(queue)
            may_start = is_served and not waits(execution, services.state.level)
            is_paused = execution.is_paused or services.state.is_held_by_tenant(execution)
            return not is_paused and (execution.due_ms > now_ms or may_start)

        for end_ms in (now_ms + _LOOK_MS, MAX_INSTANT_MS):  # listing all buckets sorts them
            for _, bucket in services.state.pending.upto(end_ms):
                if times_ms := [each.due_ms for each in bucket if counts(each)]:
                    return min(
                        *times_ms, self.next_deadline_ms(), self.next_break_end_ms(min(times_ms))
                    )
        return min(self.next_deadline_ms(), self.next_break_end_ms(MAX_INSTANT_MS))

    def next_break_end_ms(self, by_ms: int) -> int:
        """Return when a schedule goes on after a pause or a skipped time, or else `by_ms`."""
        now_ms = self.wall_clock_ms()
        for _, jobs in self.group.state.timetables.upto(by_ms):
            resting = [job for job in jobs if _is_resting(job) and job.next_advance_ms > now_ms]
            if resting:
                return min(by_ms, *(job.next_advance_ms for job in resting))
        return by_ms

    def next_deadline_ms(self) -> int:
        """Return when the next deadline cancels an execution; `MAX_INSTANT_MS` if none does."""
        return self.group.state.deadlines.by_time.first() or MAX_INSTANT_MS

    def free_at_ms(self, execution: Execution) -> int:
        """Return when an execution is due, or if it is, when its named limits will allow it."""
        now_ms = self.wall_clock_ms()
        if execution.due_ms > now_ms:
            return execution.due_ms
        obstacles = self.group.state.limit_obstacles(execution, now_ms)
        return max((each.until_ms for each in obstacles), default=0)

    def is_running_jobs(self) -> bool:
        """Return whether a worker has a lease; from any thread."""
        # `list` copies in one step, while the node's thread may change the dictionary. The run of a
        # scheduled workflow counts as leased, but no worker has it.
        return any(x.job.options.workflow is None for x in list(self.group.state.leased.values()))

    def suspended(self) -> int:
        return self.group.state.durable.suspended

    def on_scheduled(self, callback: Callable[[Execution], None]) -> None:
        """Call `callback` with each execution that an entry creates or changes before its claim."""

        def report(applied: ApplyResult) -> None:
            for each in applied.touched:
                if isinstance(each, Execution) and each.state is ExecutionState.SCHEDULED:
                    callback(each)

        self.group.consensus.add_observer(_ChangeObserver(report))

    def _left(self, counts: Callable[[Execution], bool]) -> list[Execution]:
        """A paused execution is not left to do, unless it is still running."""
        buckets = self.group.state.pending.upto(MAX_INSTANT_MS)
        scheduled = [each for _, bucket in buckets for each in bucket if counts(each)]
        is_held = self.group.state.is_held_by_tenant
        scheduled = [each for each in scheduled if not (each.is_paused or is_held(each))]
        leased = self.group.state.leased.values()  # a scheduled workflow counts through its steps
        return [*(each for each in leased if each.job.options.workflow is None), *scheduled]


def _is_resting(job: Job) -> bool:
    """Whether no execution marks the time of a timetable's next step."""
    recurrence = job.recurrence
    assert recurrence is not None
    return recurrence.resume_ms > 0 or recurrence.planned_ms not in recurrence.live


def _is_delayed(execution: Execution) -> bool:
    """Whether a one-time job is due after a duration, rather than at a timestamp."""
    job = execution.job
    return job.recurrence is None and (job.delay_ms != AT_INSTANT or execution.token > 0)
