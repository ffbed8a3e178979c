"""The parts of a workflow as the log and snapshots store them, and their limits.

All structs are positional. Add a field only at the end, with a default. The limits are part of the
replicated rules, like those in `bounds`.
"""

from collections.abc import Sequence

import msgspec

from timeball.cluster.state.schema.definitions import NewJob
from timeball.cluster.state.schema.results import ChangeStatus

MAX_GRAPH_STEPS = 20_000
MAX_GRAPH_EDGES = 200_000
MAX_GRAPH_REQUIREMENTS = 1_000
"""Distinct pairs of a queue and a set of required tags."""
MAX_WORKFLOW_STEPS = 100_000
MAX_WORKFLOW_EDGES = 1_000_000
MAX_WORKFLOW_QUEUES = 256
"""These three include the steps that completions add."""
MAX_DEPTH = 100
"""How often added steps may in turn add steps."""
MAX_NAME_CHARS = 128
# An upload that was interrupted, as by a change of leader, would otherwise stay in memory.
DRAFT_KEPT_MS = 60_000
"""How long a partly uploaded graph waits for its next part."""
# The rest waits for later entries, so a large workflow stalls no node. Work is counted and not
# timed, because all nodes must stop at the same point.
WORK_PER_ENTRY = 5_000
"""Workflow bookkeeping that any entry may do. An edge costs 1, and creating a job 10."""
WORK_PER_TOUCHED = 20
"""What an entry may do in addition, for each record that its operations touched."""

WHENS = (0, 1, 2)
"""Whether a step runs if all its parents succeeded, if one failed, or in any case."""
ON_SUCCESS, ON_FAILURE, ALWAYS = WHENS
_EDGES_PER_ITEM = 50


# Parents come first, so a graph cannot have a cycle, and each part can be checked as it arrives.
class StepDefinition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One step. `after` holds the positions of its parents, which come before it in the graph."""

    name: str
    job: NewJob
    after: tuple[int, ...] = ()
    when: int = ON_SUCCESS

    def stored(self) -> list[object]:
        """Return the fields as snapshots and the options of a recurring job contain them.

        Trailing defaults are left out, here and in the job and its options. So a new field changes
        no existing digest, and makes no stored schedule differ from the same one put again.
        """
        options = self.job.options
        job = _without_trailing_defaults(self.job)
        if options is not None:
            # The options are not the default here, so the shortened list still has their place.
            job[_OPTIONS] = options.stored()
        fields = _without_trailing_defaults(self)
        fields[_JOB] = job
        return fields


_JOB = StepDefinition.__struct_fields__.index("job")
_OPTIONS = NewJob.__struct_fields__.index("options")


def _without_trailing_defaults(struct: msgspec.Struct) -> list[object]:
    fields = list(msgspec.structs.astuple(struct))
    for default in reversed(struct.__struct_defaults__):
        if fields[-1] != default:
            break
        fields.pop()
    return fields


_steps_decoder = msgspec.msgpack.Decoder(list[StepDefinition])


def encode_steps(steps: Sequence[StepDefinition]) -> bytes:
    """Pack the steps of a recurring job."""
    return msgspec.msgpack.encode([step.stored() for step in steps])


def decode_steps(packed: bytes) -> list[StepDefinition]:
    """Undo `encode_steps`. Raises `msgspec.DecodeError` or `UnicodeDecodeError`."""
    return _steps_decoder.decode(packed)


class GraphPart(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Consecutive steps of a graph. They follow the `start` steps of `draft` (0: a new graph)."""

    steps: Sequence[StepDefinition]
    draft: int = 0
    start: int = 0

    def item_count(self) -> int:
        """Return its weight in an entry, which covers the ids of a graph and a workflow."""
        # Group commit limits an entry by this weight, so that the entry does not run out of ids.
        edges = sum(len(step.after) for step in self.steps)
        return 2 + len(self.steps) + edges // _EDGES_PER_ITEM


class StepEnd(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How a step ended. The workflow keeps this, whatever retention does to the step's job.

    `failed` is what its children act on. `job` is 0 if the step never ran. Times are log times.
    """

    failed: bool
    reason: str
    finished_ms: int
    job: int = 0
    nominal_ms: int = 0
    started_ms: int = 0
    result: bytes = b""
    error: str = ""

    def rewound(self, now_ms: int) -> StepEnd:
        """Return it with the log times that are later than `now_ms` set back to that."""
        if max(self.started_ms, self.finished_ms) <= now_ms:
            return self
        started_ms = min(self.started_ms, now_ms)
        finished_ms = min(self.finished_ms, now_ms)
        return msgspec.structs.replace(self, started_ms=started_ms, finished_ms=finished_ms)


# The limit that a refusal is about.
PENDING = "pending"
QUEUES = "queues"
KEYS = "keys"
KEY_WINDOWS = "windows"
DRAFT = "draft"
SIZE = "size"
DEPTH = "depth"

OVERLAP = "overlap"
"""With `BEGUN`: another run of the same schedule is active."""


class WorkflowResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Result of a workflow operation. `id` is that of the workflow or the draft.

    `subject` explains a refusal: one of the limits above for `FULL` and `INVALID`, a queue for
    `DRAINING` and `TOO_MANY_REQUIREMENTS`, and an idempotency key for `TAKEN`.
    """

    status: ChangeStatus
    id: int = 0
    subject: str = ""
