"""Keeps the outcome of a plain handler that may have outlasted its worker's event loop.

`hosting.abandoned_handlers` sends it. A handler under middleware has none: the middleware was
cancelled with the worker, and may have undone the handler's work.
"""

import threading

from timeball.client.handlers.error_groups import with_causes
from timeball.client.messages import Failure, Success
from timeball.client.transport.http1 import ClientClosed
from timeball.client.worker.lease import Lease, Outcome
from timeball.client.worker.reporter import Reporter
from timeball.client.worker.slots import is_interruption

_NOTE = "late report"


def note_late_report(lease: Lease, outcome: Outcome, reporter: Reporter) -> None:
    """Call this in the thread of an interrupted handler that has ended."""
    context = lease.context
    # A lost or timed-out lease has no outcome to keep. Only a stop leaves one unreported.
    if context.loss is not None or not context.stopping.is_set():
        return
    if not isinstance(outcome, BaseException):
        context.notes[_NOTE] = reporter.success_of(lease, outcome)
    # After an error that the stop has caused, the job counts as interrupted.
    elif not _may_be_caused_by_stop(outcome, lease):
        context.notes[_NOTE] = reporter.failure_of(lease, outcome)


def late_report(lease: Lease) -> Success | Failure | None:
    """Return None if the handler still runs, or if it was only interrupted."""
    report = lease.context.notes.get(_NOTE)
    return report if isinstance(report, Success | Failure) else None


def _may_be_caused_by_stop(error: BaseException, lease: Lease) -> bool:
    """A stopped worker stores no checkpoints, and has closed its client."""
    return (
        is_interruption(error, lease.context)
        or lease.context.durable is not None
        or any(isinstance(each, ClientClosed) for each in with_causes(error))
        # Python closes all pools when the main thread ends, which may have caused the error.
        or not threading.main_thread().is_alive()
    )
