"""Checks real durable tasks: what their functions saw, against what the cluster has committed.

What must hold:

- Each result is what its program must compute.
- A queue stays within its quota, its margins, its overdraft and the allowance of its streams.
- A plain queue ends its jobs meanwhile, and takes new ones afterwards.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from typing import NamedTuple
from zlib import crc32

import msgspec

from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.model.durable import checkpoint_bytes
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.durable import CheckpointKind
from timeball.cluster.state.schema.feature_levels import WAITING_STREAMS
from timeball.cluster.wire.ids import decode_execution_id, encode_execution_id

MAIN, HELPERS, PLAIN = QUEUES = ("tasks-main", "tasks-helpers", "tasks-plain")
FAILED, TIMED_OUT = "failed", "timed out"
_APPEND_BYTES = 4_096
"""More than any append of a program adds to its streams."""


class Step(NamedTuple):
    """One step of a program. `amount` is a size, a duration, or the number of a child's program."""

    kind: str
    amount: int = 0


def child_program(number: int) -> list[Step]:
    """Return one of a few programs. The last two have children themselves."""
    return [
        [],
        [Step("value", 10)],
        [Step("flaky", 10), Step("sleep", 200)],
        [Step("value", 2_000), Step("die")],
        [Step("value", 2_000), Step("sleep", 3_500), Step("value", 10)],
        [Step("receive", 300)],
        [Step("call", 1), Step("value", 10)],
        [Step("calls", 1)],
    ][number]


CHILD_PROGRAMS = 8
FAN_OUT = 3
"""A step `calls` runs this many consecutive programs at once."""


def value_of(name: str, size: int) -> str:
    """Return what the checkpoint or message of this name holds."""
    return name.ljust(size, ".")


def message_of(name: str) -> str:
    """Return the message of this name. Every second one is too large for the small margin."""
    return value_of(name, 5_000 if crc32(name.encode()) % 2 else 100)


def result_of(outcomes: list[object]) -> str:
    """Return a program's result from the outcomes of its steps. An empty program's is large."""
    return value_of(str(crc32(repr(outcomes).encode())), 0 if outcomes else 5_000)


def expected_result(program: list[Step]) -> str:
    """Compute a program's result without a cluster."""
    outcomes: list[object] = []
    for position, (kind, amount) in enumerate(program):
        name = f"{kind} {position}"
        if kind in ("value", "flaky"):
            outcomes.append(value_of(name, amount))
        elif kind == "restart":
            outcomes = [result_of(outcomes), message_of(name)]
        elif kind in ("receive", "send"):
            outcomes.append(message_of(name))
        elif kind in ("timeout", "limit"):
            outcomes.append(TIMED_OUT)
        elif kind == "call":
            outcomes.append(expected_result(child_program(amount)))
        elif kind == "calls":
            outcomes.append([expected_result(child_program(amount + n)) for n in range(FAN_OUT)])
        elif kind == "die":
            return FAILED
        else:
            outcomes.append(None)
    return result_of(outcomes)


def _program_of(execution: Execution) -> list[Step]:
    steps = msgspec.msgpack.decode(execution.job.payload)["args"]["program"]
    return [Step(*step) for step in steps]


def _values_of(execution: Execution) -> list[str]:
    stored = () if execution.table is None else execution.table.checkpoints.values()
    return [one.name for one in stored if one.kind is CheckpointKind.VALUE and one.name[0] != "$"]


class TasksChecker:
    """Follows the log, and the checkpoint functions of all workers."""

    def __init__(self, violated: Callable[[str], None], overdraft_bytes: int) -> None:
        self.counts: Counter[str] = Counter()
        self.state = StateMachine()
        """The state of the node that was first to apply the latest entry."""
        self.unfinished: dict[str, str] = {}
        """The queue of each execution that has not ended."""
        self.ended: set[str] = set()
        self.progress = 0
        """Grows when an execution outside the plain queue gets further than it has been."""
        self._violated = violated
        self._overdraft_bytes = overdraft_bytes
        self._overshoots: Counter[str] = Counter()
        """By queue, the largest excess over its quota for which the cluster has had room."""
        self._free_before = 0
        self._index = 0
        self._runs: Counter[tuple[str, str]] = Counter()
        self.stored_tokens: dict[tuple[str, str], int] = {}
        self.children: defaultdict[str, dict[str, list[Step]]] = defaultdict(dict)
        """The id and program of each child, by its parent's id."""
        self.may_lose_items: set[str] = set()
        """The executions that were unfinished while an append had no room, and could not wait for
        it. Only an earlier feature level drops items (reference/protocol/durable-tasks.md)."""
        self.first_values: dict[str, list[str]] = {}
        self.last_values: dict[str, list[str]] = {}
        """The names of the values that each execution had when it was created, and ended."""
        self.continued: Counter[str] = Counter()
        """How many jobs continue each execution."""
        self._reached: dict[str, int] = {}
        self._over_quota: set[str] = set()
        self._let_through: set[str] = set()
        """The topmost ancestors of the executions that the last resort has given room."""

    # --- what the tasks report -----------------------------------------------------------------

    def reached(self, execution_id: str, position: int) -> None:
        """A task begins the step at this position."""
        if position > self._reached.get(execution_id, -1):
            self._reached[execution_id] = position
            self.progress += 1

    def ran(self, execution_id: str, name: str, token: int) -> int:
        """A checkpoint's function runs under this token. Return how often it has run.

        Only a worker that has lost its lease may run a function whose value is stored
        (reference/protocol/durable-tasks.md).
        """
        held = self.state.leased.get(token)
        if held is not None and held.table is not None and name in held.table.checkpoints:
            self._violated(f"task_checkpoint: {name!r} of {execution_id} is stored, and runs again")
        self._runs[execution_id, name] += 1
        runs = self._runs[execution_id, name]
        self.counts["checkpoints run again" if runs > 1 else "checkpoints"] += 1
        return runs

    def returned(self, execution_id: str, name: str, token: int) -> None:
        """A checkpoint has returned the value that its function computed under this token."""
        first = self.stored_tokens.setdefault((execution_id, name), token)
        if first != token:
            self._violated(f"task_checkpoint: {name!r} of {execution_id} has had two values")

    # --- what the cluster commits --------------------------------------------------------------

    def applied(self, index: int, state: StateMachine, applied: ApplyResult) -> None:
        """Process an entry when the first node has applied it."""
        if index <= self._index:
            return
        self._index, self.state = index, state
        ended_bytes = 0
        for one in applied.touched:
            if isinstance(one, Execution) and one.job.queue in QUEUES:
                ended_bytes += self._follow(one)
        self.counts["entries that end over 100 kB"] += ended_bytes > 100_000
        if self.unfinished:
            self.counts["entries over the budget"] += not state.memory.fits(0)
            if not state.memory.fits(_APPEND_BYTES):
                self._note_shortage()
            self._check_quotas(index, state)
        self._free_before = state.memory.free

    def _note_shortage(self) -> None:
        self.counts["entries without room for items"] += 1
        if self.state.level < WAITING_STREAMS:
            self.may_lose_items.update(self.unfinished)

    def _follow(self, execution: Execution) -> int:
        """Return the size of the execution if it has just ended."""
        execution_id = encode_execution_id(str(execution.job.id), execution.nominal_ms)
        if execution.table is not None and (link := execution.table.parent) is not None:
            siblings = self.children[encode_execution_id(str(link.job), link.nominal_ms)]
            if execution_id not in siblings:
                siblings[execution_id] = _program_of(execution)
        if execution_id not in self.first_values:
            self.first_values[execution_id] = _values_of(execution)
            if origin := execution.table and execution.table.checkpoints.get("$continued"):
                self.continued[msgspec.msgpack.decode(origin.value)["from"]] += 1
        if execution.state not in TERMINAL:
            self.unfinished[execution_id] = execution.job.queue
            return 0
        if self.unfinished.pop(execution_id, None) is None:
            return 0
        self.ended.add(execution_id)
        self.last_values[execution_id] = _values_of(execution)
        self.progress += execution.job.queue != PLAIN
        self.counts["plain jobs" if execution.job.queue == PLAIN else "programs"] += 1
        self._check_result(execution_id, execution)
        return execution.size

    def _check_result(self, execution_id: str, execution: Execution) -> None:
        steps = _program_of(execution)
        expected = expected_result(steps)
        error = execution.latest.error
        is_exhausted = execution.attempts_used >= execution.job.retry.max_attempts
        has_lost_items = error is not None and error.error_type == "StreamOutOfMemory"
        if has_lost_items and is_exhausted and execution_id in self.may_lose_items:
            self.counts["streams without memory"] += 1
            return
        if execution.state is ExecutionState.SUCCEEDED:
            found = msgspec.msgpack.decode(execution.result)
        else:
            found = FAILED if error is not None and error.error_type == "NonRetryable" else error
        if found != expected:
            self._violated(
                f"task_result: {execution_id} is {execution.state.name} with {found!r:.80}, "
                f"not {expected!r:.80}: {steps}"
            )

    def _streamed_bytes(self, state: StateMachine, queue: str) -> int:
        """Items may exceed a quota, and so may the values of the functions that wrote them."""
        size = 0
        for execution_id in (one for one, its in self.unfinished.items() if its == queue):
            execution = state.execution(*decode_execution_id(execution_id))
            if (table := execution and execution.table) and table.streams is not None:
                values = [x for x in table.checkpoints.values() if table.streams.has_source(x.name)]
                size += table.stream_bytes + sum(map(checkpoint_bytes, values))
        return size

    def _allowance_of_streams(self, state: StateMachine, queue: str, excess: int) -> int:
        """Items may exceed a quota by what was free, and by a reserve (guides/streams.md)."""
        overshoot = excess - state.durable.debts.get(queue, 0)
        room = max(self._free_before, state.memory.free, self._overdraft_bytes // 2)
        self._overshoots[queue] = max(self._overshoots[queue], min(overshoot, room))
        most = self._overshoots[queue] + max(self._overdraft_bytes // 2, state.memory.limit // 10)
        return min(self._streamed_bytes(state, queue), most)

    def _check_quotas(self, index: int, state: StateMachine) -> None:
        for root in (state.root_of(x) for x in state.durable.holders if x.table.is_let_through):
            self._let_through.add(encode_execution_id(str(root.job.id), root.nominal_ms))
        for queue in (MAIN, HELPERS):
            configured, counts = state.configured.get(queue), state.queues.get(queue)
            quota = configured.settings.max_bytes if configured else 0
            if not quota or counts is None or counts.size <= quota:
                continue
            self.counts["entries over a quota"] += 1
            least = self._overdraft_bytes // 2
            allowances = max(state.memory.free, least) + max(state.memory.limit // 10, least)
            if counts.size + 2 * _APPEND_BYTES > quota + allowances:
                self._note_shortage()
            # Both margins, two holders, and the jobs that were let through (reference/memory.md).
            most = quota + quota // 8 + self._overdraft_bytes
            most += len(self._let_through & self.unfinished.keys()) * self._overdraft_bytes // 2
            most += self._allowance_of_streams(state, queue, counts.size - quota)
            if counts.size > most and queue not in self._over_quota:
                self._over_quota.add(queue)
                self._violated(f"task_quota: {queue} has {counts.size} of {quota} bytes at {index}")
