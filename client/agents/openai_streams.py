"""Lets a stream of Chat Completions end with `[DONE]`, although it has no finish reason.

The frameworks take a stream without a finish reason for one that was cut off. Some providers never
send one, and the OpenAI client hides their `[DONE]`. So a hook of its HTTP client puts a last chunk
before that line. A stream that is really cut off has no such line, and stays as it is.
"""

import json
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from typing import Any

from timeball.client.handlers.context import current_execution

_FINISH_REASON = re.compile(rb'"finish_reason"\s*:\s*"[^"]')
_TOOL_CALL = re.compile(rb'"tool_calls"\s*:\s*\[\s*\{')


def accept_done(client: object) -> None:
    """Add the hook to an `OpenAI` or `AsyncOpenAI`, once. Outside a task it does nothing."""
    http = getattr(client, "_client", None)  # no public attribute has it
    # httpx awaits the hooks of an async client, which alone has `aclose`.
    hook = finish_at_done_async if hasattr(http, "aclose") else finish_at_done
    # A client without `event_hooks` gets the default `[hook]`, and so is left alone.
    if hook not in (hooks := getattr(http, "event_hooks", {}).get("response", [hook])):
        hooks.append(hook)


def finish_at_done(response: Any) -> None:
    """Repair the body of an HTTP response as it is read."""
    is_stream = "text/event-stream" in response.headers.get("content-type", "")
    is_chat = is_stream and response.request.url.path.endswith("/chat/completions")
    # The hook stays on the application's client, whose calls outside tasks must not change.
    if not is_chat or current_execution(required=False) is None:
        return
    read = response.iter_bytes
    read_async = response.aiter_bytes
    body = _Body()

    def iter_bytes(*args: Any) -> Iterator[bytes]:
        yield from map(body.add, read(*args))
        yield body.rest

    async def aiter_bytes(*args: Any) -> AsyncIterator[bytes]:
        async with aclosing(read_async(*args)) as pieces:
            async for piece in pieces:
                yield body.add(piece)
        yield body.rest

    response.iter_bytes = iter_bytes
    response.aiter_bytes = aiter_bytes


async def finish_at_done_async(response: Any) -> None:
    """Like `finish_at_done`, for an async client."""
    finish_at_done(response)


class _Body:
    def __init__(self) -> None:
        self.rest = self._last_chunk = b""
        self._has_reason = self._has_tool_call = False

    def add(self, piece: bytes) -> bytes:
        """Return the lines that are complete."""
        # A piece may end in the middle of a line, even of `[DONE]`.
        *lines, self.rest = (self.rest + piece).split(b"\n")
        return b"".join(self._before(line) + line + b"\n" for line in lines)

    def _before(self, line: bytes) -> bytes:
        data = line.removeprefix(b"data:").strip() if line.startswith(b"data:") else b""
        self._has_reason |= bool(_FINISH_REASON.search(data))
        self._has_tool_call |= bool(_TOOL_CALL.search(data))
        if data.startswith(b"{") and data.endswith(b"}"):
            self._last_chunk = data
        if data != b"[DONE]" or self._has_reason or not self._last_chunk:
            return b""
        reason = "tool_calls" if self._has_tool_call else "stop"
        # The new chunk copies the last one for its id and model, but must not repeat its usage.
        end = {"choices": [{"index": 0, "delta": {}, "finish_reason": reason}], "usage": None}
        return f"data: {json.dumps(json.loads(self._last_chunk) | end)}\n\n".encode()
