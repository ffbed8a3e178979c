"""A model that follows a script, so that the example needs no account."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

from pydantic_ai.models.function import DeltaToolCall, FunctionModel

REPORT = "The Moon pulls on the oceans, and so most coasts have two high tides a day. " * 3


async def respond(messages: list[Any], _info: object) -> AsyncIterator[Any]:
    """Search, write the report and publish it, and then say how that went."""
    if len(messages) == 1:
        topic = messages[0].parts[-1].content
        text, tool, arguments = f"Searching for {topic}. ", "search", {"query": topic}
    elif len(messages) == 3:
        text, tool, arguments = REPORT, "publish", {"report": REPORT}
    else:
        is_published = messages[-1].parts[0].content.startswith("published")
        text, tool, arguments = "Published. " if is_published else "Withheld. ", "", {}
    for word in text.split():
        await asyncio.sleep(0.05)
        yield f"{word} "
    if tool:
        yield {1: DeltaToolCall(tool, json.dumps(arguments))}


model = FunctionModel(stream_function=respond)
