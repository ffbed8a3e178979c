"""How many items an operation has, and what an ended execution or job takes of the bytes kept.

Group commit limits entries by the former; retention drops records by the latter, which is a part
of the replicated rules.
"""

# Compiled with mypyc.

from __future__ import annotations

from typing import Final

from timeball.cluster.state.model.records import Attempt, Execution, Job, payload_of

KEPT_RECORD: Final = 400
"""What `kept_bytes` counts for a record without payload, result and errors."""

_CHARACTER: Final = 4
"""The longest encoding of a character of text."""


def kept_bytes(ended: Execution | Job) -> int:
    """What an ended execution with its job counts for, or a job that ended without one.

    Its payload, result, progress and the texts of its errors, and a flat share for the rest. The
    executions of a recurring job share its payload and yet count it each: the sum is a bound,
    not a measure. It stays the same for as long as the record is kept and its job has this payload.
    """
    if isinstance(ended, Job):
        return KEPT_RECORD + len(ended.payload)
    tries = ended.tries
    size = KEPT_RECORD + len(payload_of(ended)) + len(ended.result)
    if type(tries) is Attempt and tries.error is None:
        return size + len(tries.progress)
    for attempt in ended.attempts:
        size += len(attempt.progress)
        error = attempt.error
        if error is not None:
            size += _text_bytes(error.error_type) + _text_bytes(error.message)
            size += _text_bytes(error.backtrace)
    return size


def _text_bytes(text: str) -> int:
    return len(text) if text.isascii() else len(text) * _CHARACTER
