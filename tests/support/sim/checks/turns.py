"""Checks the bound on a key's wait: while one key waits, no other is served twice."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator

from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.schema.operations import Claim, decode_entry


class TurnChecker:
    """Judges the claims of one node while it leads, from its log and its state.

    A claim is bound when its entry is written, and the entries before it may be applied only later.
    So a job counts as *ready* for the entries that were written after the leader saw it due. Only
    jobs with the same queue, priority, task and tags are compared, because any claim that takes one
    of them can take the others. Jobs that may wait for anything but a worker are left out.
    """

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts
        self._reset(None)

    def _reset(self, scheduler) -> None:
        self._scheduler = scheduler
        self._not_due = {}
        self._ready = defaultdict(dict)  # by group: the first index for which each job is ready
        self._group_of = {}
        self._served = {}  # by queue and key: the index and the number of its latest grant
        self._excluded = set()  # the queues and keys that have other kinds of jobs too
        self._grants = 0

    def find_violations(self, group, index: int, entry: bytes, applied) -> Iterator[str]:
        scheduler, state = group.dispatcher._scheduler, group.state
        if scheduler is None or scheduler.is_loading or scheduler.ready.without_room.gates:
            self._reset(None)
            return
        changed = [one for one in applied.touched if isinstance(one, Execution)]
        if scheduler is not self._scheduler:
            self._reset(scheduler)
            changed += [one for _, bucket in state.pending.upto(1 << 62) for one in bucket]
        else:
            yield from self._judge_claims(state, index, entry, applied)
        for execution in changed:
            self._note_change(execution)
        for execution in [one for one in self._not_due if one.due_ms <= state.log_time_ms]:
            del self._not_due[execution]
            job = execution.job
            same = self._group_of[execution] = (
                job.queue,
                job.priority,
                job.options.task,
                job.options.requires,
            )
            self._ready[same][execution] = group.consensus.last_index + 1

    def _note_change(self, execution: Execution) -> None:
        job, options = execution.job, execution.job.options
        self._not_due.pop(execution, None)
        if execution in self._group_of:
            del self._ready[self._group_of.pop(execution)][execution]
        waits = options.concurrency_key or options.limits or options.batch or options.debounce
        if waits or options.app or job.recurrence is not None or execution.table is not None:
            # It may use its key's turn, and then wait for something else.
            keys = [job.partition_key, options.concurrency_key, *(x.key for x in options.limits)]
            keys += [options.batch.key] if options.batch else []
            self._excluded.update((job.queue, key) for key in keys)
        elif job.partition_key and execution.state is ExecutionState.SCHEDULED:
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
        queue, key = granted.job.queue, granted.job.partition_key
        self._grants += 1
        previous = self._served.get((queue, key))
        same = self._group_of.pop(granted, None)
        self._served[queue, key] = index, self._grants, same
        if same is None:
            return
        ready_from = self._ready[same].pop(granted)
        if previous is None or previous[2] != same or ready_from > previous[0]:
            return
        self._counts["repeated turns of a key"] += 1
        for other, other_from in self._ready[same].items():
            name = queue, other.job.partition_key
            has_waited = other_from <= previous[0] and name not in self._excluded
            if has_waited and self._served.get(name, (0, 0))[1] < previous[1]:
                yield f"turns: {key} was served twice while job {other.job.id} of {name[1]} waited"
                return
