"""Checks the running totals of the state's size against a count from nothing."""

from collections import Counter

from timeball.cluster.state.apply.packing import LINE_BYTES
from timeball.cluster.state.indexes.key_costs import key_bytes
from timeball.cluster.state.indexes.tenant_counts import group_of
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.model.run_facts import is_backfilled
from timeball.cluster.state.model.sizes import execution_bytes, job_bytes, past_bytes
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.bounds import MAX_TIME_MS
from timeball.cluster.state.schema.feature_levels import KEY_COSTS
from timeball.cluster.state.store import EndedJob


def totals(machine: StateMachine) -> dict[str, object]:
    memory, workflows = machine.memory, machine.workflows
    return {
        "parts": (memory.jobs, memory.finished, memory.dead, memory.workflows, memory.other),
        "queues": {name: counts.size for name, counts in machine.queues.items()},
        "held": {name: (usage.jobs, usage.size) for name, usage in memory.held.items()},
        "ended": (workflows.finished.memory_bytes, workflows.failed.memory_bytes),
        "budget": memory.budget,
    }


def check_sizes(machine: StateMachine) -> None:
    """The totals equal the sum over the records, and those of a node that loads a snapshot."""
    assert sizes_add_up(machine)
    twin = StateMachine()
    twin.load(machine.dump())
    assert totals(twin) == totals(machine)


def kind_of(job):
    options = job.options
    keys = job.partition, options.concurrency_key, options.batch
    places = tuple((use.limit, use.key) for use in options.limits)
    return job.queue, keys, options.task, options.requires, places


def sizes_add_up(machine: StateMachine) -> bool:
    store, memory = machine._store, machine.memory
    unfinished: Counter[str] = Counter()
    finished = sum(one.job.size for one in store.finished if isinstance(one, EndedJob))
    dead: Counter[str] = Counter()
    kinds = {}
    for job in store.jobs.newest_first():
        if job.size != job_bytes(job) or not long_line_adds_up(job.recurrence):
            return False
        if not job.timetable_ended:
            unfinished[job.queue] += job.size + past_bytes(job.recurrence)
        for execution in store.executions_of(job):
            size = execution_bytes(execution)
            if execution.state is ExecutionState.DEAD:
                dead[job.queue] += size
            elif execution.state in TERMINAL:
                finished += size
            else:
                unfinished[job.queue] += size
                kinds[kind_of(job)] = job
    for line in store.packed.lines.values():
        unfinished[line.model.queue] += LINE_BYTES + line.size // 2
    if any(store.jobs.get_object(one.id) for one in store.packed.newest_first(None)):
        return False
    keys: Counter[str] = Counter()
    for job in kinds.values() if store.level >= KEY_COSTS else ():  # a golden journal starts lower
        keys[job.queue] += key_bytes(job.partition, job.options)
    jobs = unfinished.total() + keys.total()
    return (
        (memory.jobs, memory.finished, memory.dead) == (jobs, finished, dead.total())
        and Counter({name: counts.key_size for name, counts in store.queues.items()}) == keys
        and Counter({name: counts.dead_size for name, counts in store.queues.items()}) == dead
        and Counter(totals(machine)["queues"]) == unfinished
        and sum(usage.jobs for usage in memory.held.values()) == machine.workflows.held
        and tenants_add_up(machine)
    )


def long_line_adds_up(recurrence) -> bool:
    """Only some nodes may have a `LongLine`, so a stale one would make their states differ."""
    line = recurrence and recurrence.long_line
    if line is None:
        return True
    runs = [x for x in recurrence.live.values() if not is_backfilled(x)]
    waiting = [x for x in runs if x.nominal_ms not in line.begun]
    return (
        line.waiting == sorted(waiting, key=lambda x: (x.due_ms, x.sequence, x.nominal_ms))
        and set(line.begun.values()) == set(runs).difference(waiting)
        and not any(x.token or (x.table and x.table.holds_key) for x in waiting)
    )


def tenants_add_up(machine: StateMachine) -> bool:
    counts = machine.tenant_counts
    waiting = {x for _, bucket in machine.pending.upto(MAX_TIME_MS) for x in bucket if x.job.tenant}
    delayed = [x for _, bucket in counts.by_time.upto(MAX_TIME_MS) for x in bucket]
    return (
        counts.waiting == Counter(group_of(x.job) for x in waiting)
        and counts.delayed == Counter(group_of(x.job) for x in delayed)
        and waiting.issuperset(delayed)
    )
