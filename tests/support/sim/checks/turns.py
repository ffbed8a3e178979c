"""Checks the bound on a key's wait: while one key waits, no other is served twice."""

from collections import Counter, defaultdict
from collections.abc import Iterator

from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.schema.operations import Claim, decode_entry


class TurnChecker:
    """Judges the claims of one node while it leads, from its log and its state.

    A claim is bound when its entry is written, and the entries before it may be applied only later.
    So a job counts as *ready* for the entries that were written after the leader saw it due.

    Only *plain* jobs are compared, which any claim can take at once. A key is left out while it has
    other jobs: it has a turn for each kind of worker, and a job may use one and then meet a limit.

    Keys need not take turns while a new leader loads (reference/edge-cases/queues.md), or while
    jobs wait for room (reference/memory.md).
    """

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts
        self._paused: set[str] = set()
        self._reset(None)

    def _reset(self, scheduler) -> None:
        self._scheduler = scheduler
        self._not_due = {}
        self._ready = {}  # the first index for which each job is ready
        self._served = {}  # by queue and key: the index, number and priority of its latest grant
        self._grants = 0
        self._others = {}  # the scheduled jobs that are not plain, with their queues and keys
        self._plain_from = defaultdict(int)  # by queue and key: the index after its last such job

    def find_violations(self, group, index: int, entry: bytes, applied) -> Iterator[str]:
        scheduler, state = group.dispatcher._scheduler, group.state
        if scheduler is None or scheduler.is_loading or scheduler.ready.without_room.short_queues:
            self._reset(None)
            return
        changed = [one for one in applied.touched if isinstance(one, Execution)]
        if scheduler is not self._scheduler or self._paused != set(state.paused_tenants):
            self._paused = set(state.paused_tenants)
            self._reset(scheduler)
            changed += [one for _, bucket in state.pending.upto(1 << 62) for one in bucket]
        else:
            yield from self._judge_claims(state, index, entry, applied)
        next_index = group.consensus.last_index + 1
        for execution in changed:
            self._note_change(execution, next_index)
        for execution in [one for one in self._not_due if one.due_ms <= state.log_time_ms]:
            del self._not_due[execution]
            self._ready[execution] = next_index

    def _note_change(self, execution: Execution, next_index: int) -> None:
        self._not_due.pop(execution, None)
        self._ready.pop(execution, None)
        for name in self._others.pop(execution, ()):
            self._plain_from[name] = next_index
        if execution.state is not ExecutionState.SCHEDULED:
            return
        job, options = execution.job, execution.job.options
        needs = options.task or options.requires or execution.table or job.recurrence
        needs = needs or job.tenant in self._paused
        if needs or options.concurrency_key or options.limits or options.batch or options.debounce:
            keys = [job.partition, options.concurrency_key, *(x.key for x in options.limits)]
            keys += [options.batch.key] if options.batch else []
            self._others[execution] = [(job.queue, key) for key in keys]
        elif job.partition:
            self._not_due[execution] = None

    def _judge_claims(self, state, index: int, entry: bytes, applied) -> Iterator[str]:
        operations = decode_entry(entry).operations
        for operation, tokens in zip(operations, applied.results, strict=True):
            if not isinstance(operation, Claim):
                continue
            if not all(tokens):  # the refused jobs have used their turns
                self._served.clear()
                continue
            for name in operation.executions:
                if (execution := state.execution(*name)) is not None:
                    yield from self._judge_grant(execution, index)

    def _judge_grant(self, granted: Execution, index: int) -> Iterator[str]:
        job = granted.job
        self._grants += 1
        since, number, priority = self._served.get((job.queue, job.partition), (0, 0, -1))
        self._served[job.queue, job.partition] = index, self._grants, job.priority
        # A key that had no further job then has left the round, and joined it again.
        has_stayed = self._ready.pop(granted, index + 1) <= since
        if not (has_stayed and priority == job.priority and self._is_plain(job, since)):
            return
        self._counts["repeated turns of a key"] += 1
        for waiting, ready_from in self._ready.items():
            other = waiting.job
            is_rival = (other.queue, other.priority) == (
                job.queue,
                priority,
            ) and ready_from <= since
            was_passed = self._served.get((other.queue, other.partition), (0, 0))[1] < number
            if is_rival and was_passed and self._is_plain(other, since):
                yield f"turns: {job.partition} was served twice while job {other.id} waited"
                return

    def _is_plain(self, job, since: int) -> bool:
        """Return whether a job's key has had only plain jobs from this index on."""
        name = job.queue, job.partition
        return self._plain_from[name] <= since and not any(name in x for x in self._others.values())
