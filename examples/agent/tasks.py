"""A research agent that survives its worker: each call of the model or a tool is a checkpoint."""

import os
from collections.abc import Callable
from typing import Any

from pydantic_ai import Agent, DeferredToolRequests, DeferredToolResults, ExternalToolset, Tool
from pydantic_ai import messages as ai
from pydantic_ai.models.wrapper import WrapperModel
from scripted import model as scripted_model

from timeball import App, current_execution

app = App("agent")


class DurableModel(WrapperModel):
    """Stores each response, so a replay does not pay for it again, and streams its text."""

    async def request(self, messages: list[Any], settings: Any, parameters: Any) -> Any:
        """Return the stored response to these messages, or ask the model."""
        run = current_execution()

        async def ask() -> bytes:
            async with self.wrapped.request_stream(messages, settings, parameters) as response:
                async for event in response:
                    match event:
                        case ai.PartStartEvent(part=ai.TextPart(content=text)):
                            run.write("output", text)
                        case ai.PartDeltaEvent(delta=ai.TextPartDelta(content_delta=text)):
                            run.write("output", text)
            return ai.ModelMessagesTypeAdapter.dump_json([response.get()])

        stored = await run.checkpoint(f"model {len(messages)}", ask)
        return ai.ModelMessagesTypeAdapter.validate_json(stored)[0]


def search(query: str) -> str:
    """Search the web."""
    return f"The Moon causes {query}. " * 8_000  # a search engine returns a lot


def publish(report: str) -> str:
    """Publish a report."""
    key = current_execution().checkpoint_key  # with which a publisher can ignore a repeat
    return f"published {len(report)} characters as {key}"


TOOLS: dict[str, Callable[..., str]] = {"search": search, "publish": publish}

agent = Agent(
    DurableModel(os.environ.get("AGENT_MODEL") or scripted_model),
    instructions="Search for the topic, write a short report, and publish it.",
    output_type=[str, DeferredToolRequests],
    # The task calls the tools. The agent would race them in `asyncio.wait`, which no replay can.
    toolsets=[ExternalToolset([Tool(tool).tool_def for tool in TOOLS.values()])],
)


async def call_tool(call: ai.ToolCallPart) -> Any:
    """Call a tool once. While it waits for an approval, the task needs no worker."""
    run, name = current_execution(), call.tool_name
    if name == "publish":
        run.write("output", {"approve": name})
        if not await run.receive("approval", bool):
            return "the user has declined"
    return await run.checkpoint(f"{name} {call.tool_call_id}", TOOLS[name], **call.args_as_dict())


@app.task
async def research(topic: str) -> str:
    """Run the agent until it has an answer."""
    result = await agent.run(topic)
    while isinstance(result.output, DeferredToolRequests):
        outputs = {call.tool_call_id: await call_tool(call) for call in result.output.calls}
        history, results = result.all_messages(), DeferredToolResults(calls=outputs)
        result = await agent.run(message_history=history, deferred_tool_results=results)
    return result.output
