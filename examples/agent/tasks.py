"""A research agent that survives its worker: each call of the model or a tool is a checkpoint."""

import os

from pydantic_ai import Agent, UsageLimits
from scripted import model as scripted_model

from timeball import App, configure, current_execution
from timeball.client.agents import uses_durable_calls
from timeball.client.agents.pydantic_ai import Durable

configure(default="dir:data/jobs")  # unless TIMEBALL_URLS names another address
app = App("agent")

agent = Agent(
    os.environ.get("AGENT_MODEL") or scripted_model,
    instructions="Search for the topic, write a short report, and publish it.",
    capabilities=[Durable(stream="output")],
)


@agent.tool_plain
def search(query: str) -> str:
    """Search the web."""
    return f"The Moon causes {query}. " * 8_000  # a search engine returns a lot


@agent.tool_plain
@uses_durable_calls
async def publish(report: str) -> str:
    """Publish a report, if the user approves."""
    run = current_execution()
    question = await run.checkpoint("ask", ask_user)
    is_approved = await run.receive(f"approval {question}", bool)  # holds no worker
    run.write("output", {"answered": question})
    return await run.checkpoint("upload", upload, report) if is_approved else "declined"


def ask_user() -> str:
    """Show a question on the page, and return its id."""
    run = current_execution()
    run.write("output", {"question": run.checkpoint_key})
    return run.checkpoint_key


def upload(report: str) -> str:
    """Send the report to its publisher, who can ignore a repeat by its key."""
    return f"published {len(report)} characters as {current_execution().checkpoint_key}"


@app.task
async def research(topic: str) -> str:
    """Run the agent until it has an answer. The limit stops a model that loops."""
    return (await agent.run(topic, usage_limits=UsageLimits(request_limit=10))).output
