"""The size that retention charges for a finished execution or job.

Retention removes records by this size, so it is part of the replicated rules.
"""

# Compiled with mypyc.

from __future__ import annotations

from typing import Final

from timeball.cluster.state.model.records import Attempt, Execution, Job, payload_of

KEPT_RECORD: Final = 400
"""The size of a record without payload, result and errors."""

_CHARACTER: Final = 4
"""The maximum encoded size of one character."""


def kept_bytes(ended: Execution | Job) -> int:
    """Return the size of a finished execution with its job, or of a job that has no execution.

    It is the payload, result, progress, output and error texts, plus a flat amount for the rest.
    Executions of a recurring job share one payload but each is charged for it, so the sum is an
    upper bound. The size is constant while the record is kept and the payload is unchanged.
    """
    if isinstance(ended, Job):
        return KEPT_RECORD + len(ended.payload)
    tries = ended.tries
    size = KEPT_RECORD + len(payload_of(ended)) + len(ended.result)
    if type(tries) is Attempt and tries.error is None:
        return size + len(tries.progress) + len(tries.output)
    for attempt in ended.attempts:
        size += len(attempt.progress) + len(attempt.output)
        error = attempt.error
        if error is not None:
            size += _text_bytes(error.error_type) + _text_bytes(error.message)
            size += _text_bytes(error.backtrace)
    return size


def _text_bytes(text: str) -> int:
    return len(text) if text.isascii() else len(text) * _CHARACTER
