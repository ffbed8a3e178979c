"""Gives each request an id, for its logs. The hooks in `jobs.py` carry it to the request's jobs."""

import logging
import uuid
from collections.abc import Callable
from contextvars import ContextVar

from django.http import HttpRequest, HttpResponse

request_id: ContextVar[str] = ContextVar("request_id", default="")

View = Callable[[HttpRequest], HttpResponse]


def middleware(get_response: View) -> View:
    """Make an id for the request, and return it in the response's X-Request-Id."""

    def handle(request: HttpRequest) -> HttpResponse:
        token = request_id.set(uuid.uuid4().hex)
        try:
            response = get_response(request)
            response["X-Request-Id"] = request_id.get()
            return response
        finally:
            request_id.reset(token)

    return handle


class LogFilter(logging.Filter):
    """Provides `%(request_id)s` for log formats."""

    def filter(self, record: logging.LogRecord) -> bool:
        record.request_id = request_id.get()
        return True
