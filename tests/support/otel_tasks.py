"""Tasks that return their baggage and span id; a handler process imports them from here."""

from opentelemetry import baggage, trace

from timeball.client import task


def current() -> list:
    return [baggage.get_baggage("tenant"), trace.get_current_span().get_span_context().span_id]


@task
async def in_loop() -> list:
    return current()


@task
def in_thread() -> list:
    return current()


@task(run_in="process")
def in_process() -> list:
    return current()
