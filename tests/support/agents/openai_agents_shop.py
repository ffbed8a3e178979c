"""The agent of `scenario` in the OpenAI Agents SDK."""

from agents import Agent, OpenAIChatCompletionsModel, function_tool
from openai import AsyncOpenAI

from support.agents.shop import look_up, refund
from timeball.client.agents.openai_agents import DurableRunner

Runner = DurableRunner(stream="tokens")


def model_at(url, api=OpenAIChatCompletionsModel):
    return api("mock", AsyncOpenAI(base_url=url, api_key="none", max_retries=0))


async def ask(question: str, model_url: str) -> str:
    tools = [function_tool(look_up), function_tool(refund)]
    agent = Agent("support", model=model_at(model_url), tools=tools)
    return (await Runner.run(agent, question)).final_output
