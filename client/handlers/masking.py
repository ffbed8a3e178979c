"""Keeps the values of a job's sensitive arguments out of what its attempt logs and reports."""

from __future__ import annotations

import logging
import traceback
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from timeball.client.handlers.backtraces import is_frame
from timeball.client.handlers.context import MASKER_NOTE, ExecutionContext
from timeball.client.sensitive import Masker, arguments_in, names_in

_STANDARD_FIELDS = frozenset(vars(logging.LogRecord("", 0, "", 0, "", (), None))) | {"asctime"}


def masker_of(context: ExecutionContext | None) -> Masker | None:
    """Return the masker of an attempt; None if its job has no sensitive arguments."""
    return None if context is None else context.masker()


def mark_sensitive(
    context: ExecutionContext, names: Collection[str], decoded: Mapping[str, Any] | None = None
) -> None:
    """Mask a task's own sensitive arguments too, which a payload made by hand does not list."""
    payload = context.payload
    context.notes[MASKER_NOTE] = Masker(
        {*names, *names_in(payload)}, arguments_in(payload), decoded
    )


def mask_traceback(masker: Masker, parts: list[str]) -> list[str]:
    """Mask the strings of `traceback.format_exception`, but not their line numbers."""
    return [masker.mask(part, short=not is_frame(part)) for part in parts]


def mask_record(masker: Masker, record: logging.LogRecord) -> None:
    """Mask a log record in place. It keeps its arguments, if it can, for the filters to come."""
    try:
        message = record.getMessage()
    except Exception:  # noqa: BLE001 (`logging` reports it, and prints the arguments)
        record.msg, record.args = masker.mask_data((record.msg, record.args))
    else:
        if (masked := masker.mask(message)) != message:
            record.msg, record.args = masker.mask_data((record.msg, record.args))
            if not _has_message(record, masked):
                record.msg, record.args = masked, ()
    if record.exc_info and record.exc_info[1] is not None:
        with suppress(Exception):  # what a user's exception does when it is rendered
            parts = traceback.format_exception(*record.exc_info)
            if (hidden := mask_traceback(masker, parts)) != parts:
                record.exc_info, record.exc_text = None, "".join(hidden).rstrip("\n")
    if record.exc_text:
        record.exc_text = masker.mask(record.exc_text, short=False)
    for name in vars(record).keys() - _STANDARD_FIELDS:
        setattr(record, name, masker.mask_data(getattr(record, name)))


def _has_message(record: logging.LogRecord, expected: str) -> bool:
    try:
        return record.getMessage() == expected
    except Exception:  # noqa: BLE001 (such as a mask for %d)
        return False
