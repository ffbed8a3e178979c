"""Says whether the caller seems to handle a web request. It imports no framework."""

from __future__ import annotations

import asyncio
import sys
import threading

from timeball.client.runtime import django_project


def is_in_view(*, is_test: bool) -> bool:
    """Flask and Django say so. Starlette does not, so its event loop and its threads count.

    The event loop of a test's main thread runs the test itself.
    """
    flask, urls = sys.modules.get("flask"), sys.modules.get("django.urls")
    if getattr(flask, "has_request_context", bool)():
        return True
    if django_project.is_ready() and getattr(urls, "get_urlconf", bool)():
        return True
    if "starlette.applications" not in sys.modules:
        return False
    if threading.current_thread() is not threading.main_thread():
        return True
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return not is_test
