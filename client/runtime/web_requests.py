"""Says whether the caller seems to handle a web request. It imports no framework."""

from __future__ import annotations

import inspect
import sys
import threading
from types import CodeType

from timeball.client.runtime import django_project


def is_in_flask_or_django_view() -> bool:
    """Whether one of these frameworks has a current request."""
    flask = sys.modules.get("flask")
    urls = sys.modules.get("django.urls")
    if getattr(flask, "has_request_context", bool)():
        return True
    return django_project.is_ready() and bool(getattr(urls, "get_urlconf", bool)())


def is_in_view(caller: CodeType, *, is_test: bool) -> bool:
    """Flask and Django say so. Starlette does not, so its threads and async functions count.

    Its event loop also runs the imports and the start-up hooks. Those are plain functions,
    generators, or have no parameters. The event loop of a test's main thread runs the test itself.
    """
    if is_in_flask_or_django_view():
        return True
    if "starlette.applications" not in sys.modules:
        return False
    thread = threading.current_thread()
    if thread.name == "AnyIO worker thread":
        return True
    if is_test and thread is threading.main_thread():
        return False
    has_parameters = caller.co_argcount or caller.co_kwonlyargcount
    return bool(caller.co_flags & inspect.CO_COROUTINE and has_parameters)
