"""Lets a running thread check its own soft timeout, where no GIL holds it still for another thread.

`sys.monitoring` calls the check when a probed function starts or repeats a loop. Python delivers
signals at the same places. Only functions in which a thread was seen past its limit are probed.
"""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from types import CodeType, FrameType

_EVENTS = sys.monitoring.events
_UNRESERVED_TOOLS = (3, 4)

_checks: dict[int, Callable[[FrameType], None]] = {}
"""By thread."""
_probed: dict[int, dict[int, CodeType]] = {}
"""By thread, the probed functions. Two code objects may be equal, so the key is the id."""
_lock = threading.Lock()


@contextmanager
def probing(
    thread: int, check: Callable[[FrameType], None]
) -> Iterator[Callable[[CodeType], None]]:
    """Yield what probes a function for this block. `thread` then calls `check` with its frame."""

    def probe(code: CodeType) -> None:
        with _lock:
            _checks[thread] = check
            _probed.setdefault(thread, {})[id(code)] = code
            _set_events(code, _EVENTS.PY_START | _EVENTS.JUMP)

    try:
        yield probe
    finally:
        with _lock:
            if _checks.get(thread) == check:  # else the thread's next job has taken them over
                del _checks[thread]
                for key, code in _probed.pop(thread).items():
                    if not any(key in others for others in _probed.values()):
                        _set_events(code, _EVENTS.NO_EVENTS)


def _set_events(code: CodeType, events: int) -> None:
    if (tool := _tool()) is not None:
        sys.monitoring.set_local_events(tool, code, events)


@cache
def _tool() -> int | None:
    for tool in _UNRESERVED_TOOLS:
        if sys.monitoring.get_tool(tool) is None:
            sys.monitoring.use_tool_id(tool, "timeball")
            sys.monitoring.register_callback(tool, _EVENTS.PY_START, _on_event)
            sys.monitoring.register_callback(tool, _EVENTS.JUMP, _on_event)
            return tool
    return None


def _on_event(_code: CodeType, offset: int, destination: int = 0) -> None:
    check = _checks.get(threading.get_ident())
    if check is not None and destination <= offset:
        check(sys._getframe(1))
