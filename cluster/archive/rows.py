"""The row: what the archive stores of one finished execution. Part of archive schema 1."""

from __future__ import annotations

from typing import Final

import msgspec

PLACE_BITS: Final = 22
"""A position is a log index, followed by this many bits that count the rows of that entry."""

SUCCEEDED, DEAD, CANCELLED, SKIPPED = FINISHED = (3, 4, 5, 6)
"""The values of `ExecutionState`, which the child process does not import."""
WORKFLOW: Final = 8
"""An ended workflow. `job` is its id, `task` its name, `reason` its state, and `nominal_ms` the job
that started it (0: none). `queue` is set if it has only one; each has a label `USES`."""
STEPS: Final = 9
"""Some steps of a workflow. They follow its row, with the same `job`, `queue` and `reason`."""
JOB: Final = 10
"""A recurring job that has ended. Its nominal time is `JOB_NOMINAL_MS`."""
REPLAYED: Final = 11
PURGED: Final = 12
"""This and `REPLAYED` remove the earlier row of the same execution."""
REWOUND: Final = 13
"""Log time was set back to `finished_ms`."""
CHANGES: Final = frozenset({REPLAYED, PURGED, REWOUND})
"""The rows that change other rows, instead of being stored in blocks."""
JOB_NOMINAL_MS: Final = 2**62

TAG, KEY, WORKER, LABEL, USES = "tag:", "key:", "worker:", "label:", "uses:"
"""The prefixes of labels."""
RETRIED: Final = "retried"
"""The label of an execution with several attempts. It spares the index a look at the others."""


class Row(msgspec.Struct, array_like=True, gc=False):
    """The searchable fields of a record, and the record itself. Add fields only at the end."""

    position: int
    state: int
    job: int
    nominal_ms: int
    finished_ms: int
    queue: str = ""
    task: str = ""
    recurring: bool = False
    worker: str = ""
    """Of the last attempt, like the next four. Earlier workers are among the labels."""
    error_type: str = ""
    message: str = ""
    lag_ms: int = -1
    """-1 if it never ran, like `duration_ms`."""
    duration_ms: int = -1
    failed_attempts: int = 0
    reason: str = ""
    labels: tuple[str, ...] = ()
    body: msgspec.Raw = msgspec.Raw(b"\xc0")
    """The job and the execution in the snapshot format. Only the node decodes it."""
    step: tuple[int, str] | None = None
    """The id of the workflow that the execution belongs to, and the name of its step."""


def workflow_label(workflow_id: int) -> str:
    """Return the `Filter.label` that finds the executions of a workflow's steps."""
    return f"workflow:{workflow_id}"


def end_of(index: int) -> int:
    """Return the highest position of a log entry."""
    return ((index + 1) << PLACE_BITS) - 1


encode = msgspec.msgpack.Encoder().encode
decode_rows = msgspec.msgpack.Decoder(list[Row]).decode


def as_body(fields: object) -> msgspec.Raw:
    """Encode the body of a row."""
    return msgspec.Raw(encode(fields))
