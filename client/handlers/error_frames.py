"""Frees the local variables that the errors of a finished attempt keep alive.

An error refers to every frame that it has passed, and one of them usually refers back to it. Only
the garbage collector would free such a cycle. It counts objects rather than bytes, so the values
of dozens of jobs would pile up. A traceback with cleared frames can still be printed.
"""

import traceback

from timeball.client.handlers.context import ExecutionContext

ERRORS_NOTE = "errors to free"


def free_later(context: ExecutionContext, error: BaseException, source: object = None) -> None:
    """Record an error for `free_frames`. Only the latest of a `source` is kept."""
    # A handler's process leaves this note out of those that it pickles for its worker.
    context.notes.setdefault(ERRORS_NOTE, {})[source] = error


def free_frames(context: ExecutionContext) -> None:
    """Clear the frames of an attempt's errors, once the log and error trackers have seen them."""
    pending = [context.loss, *context.notes.pop(ERRORS_NOTE, {}).values()]
    # Causes and contexts can form a cycle. Errors are keyed by id, since one may be unhashable.
    seen: dict[int, BaseException] = {}
    while pending:
        if isinstance(error := pending.pop(), BaseException) and id(error) not in seen:
            seen[id(error)] = error
            pending += [error.__cause__, error.__context__]
            pending += error.exceptions if isinstance(error, BaseExceptionGroup) else ()
            traceback.clear_frames(error.__traceback__)  # leaves those that have not ended
            _drop_frames_of_asgiref(error)
    # The run keeps its calls and their errors in reference cycles too.
    if context.durable is not None:
        context.durable.free_values()
    if context.loss is not None:  # the context keeps it, and a cleared frame keeps its closure
        context.loss.__traceback__ = context.loss.__context__ = None


def _drop_frames_of_asgiref(error: BaseException) -> None:
    """`sync_to_async` raises a pending error again in its thread, whose outer frames keep it."""
    entry = error.__traceback__
    kept = None
    while entry is not None:
        if entry.tb_frame.f_globals.get("__name__") != "asgiref.sync":
            kept = entry
        elif kept is None:
            error.__traceback__ = entry.tb_next
        else:
            kept.tb_next = entry.tb_next
        entry = entry.tb_next
