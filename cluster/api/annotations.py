"""The `progress` and `warnings` of workers' reports.

They are proposed just before the outcomes that they belong to, so a report without them costs
nothing more. A report counts even if they cannot be stored.
"""

from __future__ import annotations

from typing import Any, Final

from timeball.client import messages
from timeball.client.errors import TimeballError
from timeball.cluster.api.call import Call
from timeball.cluster.api.encoding.payloads import pack_value
from timeball.cluster.api.views.durable import warnings_of
from timeball.cluster.services.scope import NO_JOB
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.durable import MAX_WARNING_CHARS, WARNINGS_KEPT, Annotation
from timeball.cluster.state.schema.operations import Annotate

_OPERATION_BYTES: Final = 128 * 1024
"""An operation ends with the item that makes it this large."""
_OVERHEAD_BYTES: Final = 64


def annotate(call: Call, reports: list[tuple[str, Any]]) -> None:
    """Propose what these reports add, each given with its execution id."""
    if call.services.state.level < feature_levels.ANNOTATIONS:
        return
    items: list[Annotation] = []
    size = 0
    for execution_id, report in reports:
        if (item := _annotation(call, execution_id, report)) is not None:
            items.append(item)
            size += _OVERHEAD_BYTES + len(item.progress) + 4 * sum(map(len, item.warnings))
        if size >= _OPERATION_BYTES:
            call.services.propose(Annotate(items))
            items, size = [], 0
    if items:
        call.services.propose(Annotate(items))


def _annotation(call: Call, execution_id: str, report: Any) -> Annotation | None:
    progress, warnings = b"", list(report.warnings or ())
    if report.progress is not None:
        try:
            progress = pack_value(report.progress, "progress", "", messages.MAX_PROGRESS_BYTES)
        except TimeballError as error:
            warnings.append(f"the last progress was not stored: {error.detail}")
    job, nominal_ms = call.identity(execution_id)
    if job == NO_JOB or not (progress or warnings):
        return None
    texts = tuple(text[:MAX_WARNING_CHARS] for text in warnings[-WARNINGS_KEPT:])
    return Annotation(job, nominal_ms, report.token, progress, texts)


def other_warnings(call: Call, execution_id: str, sent: tuple[str, ...]) -> tuple[str, ...]:
    """Return the warnings of a reported execution, apart from those that its worker has sent."""
    execution = call.services.state.execution(*call.identity(execution_id))
    if execution is None:
        return ()
    return tuple(text for text in warnings_of(execution) if text not in sent)
