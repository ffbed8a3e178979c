"""A model that follows a script, so that the example needs no account."""

import asyncio
import json

from pydantic_ai.models.function import DeltaToolCall, FunctionModel

REPORT = "The Moon pulls on the oceans, and so most coasts have two high tides a day. " * 3


async def respond(messages, _info):
    """Search, write the report and publish it, and then say how that went."""
    if len(messages) == 1:
        text, tool, arguments = "Searching. ", "search", {"query": messages[0].parts[-1].content}
    elif len(messages) == 3:
        text, tool, arguments = REPORT, "publish", {"report": REPORT}
    else:
        is_published = messages[-1].parts[0].content.startswith("published")
        text, tool, arguments = "Published. " if is_published else "Withheld. ", None, None
    for word in text.split():
        await asyncio.sleep(0.05)
        yield f"{word} "
    if tool:
        yield {1: DeltaToolCall(tool, json.dumps(arguments))}


model = FunctionModel(stream_function=respond)
