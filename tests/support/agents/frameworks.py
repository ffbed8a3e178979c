"""The same agent in each framework. Each returns `async ask(prompt)`."""

import agents
from langchain.agents.middleware import dynamic_prompt
from langchain.agents.structured_output import ToolStrategy
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIResponsesModel
from pydantic_ai.providers.openai import OpenAIProvider

from support.agents import langgraph_shop, openai_agents_shop, pydantic_ai_shop
from timeball.client.agents.langgraph import create_agent
from timeball.client.agents.openai_agents import DurableRunner
from timeball.client.agents.pydantic_ai import Durable


def pydantic_ai(
    url, instructions=None, tools=(), output=None, responses=False, name=None, **options
):
    model = pydantic_ai_shop.model_at(url)
    if responses:
        model = OpenAIResponsesModel("mock", provider=OpenAIProvider(openai_client=model.client))
    parts = {"instructions": instructions, "tools": tools, "output_type": output or str}
    agent = Agent(model, name=name, capabilities=[Durable(**options)], **parts)

    async def ask(prompt="Help me.", state=None):
        return (await agent.run(prompt, deps=state)).output

    return ask


def openai_agents(
    url, instructions=None, tools=(), output=None, responses=False, name=None, **options
):
    agents.set_tracing_disabled(True)
    model = openai_agents_shop.model_at(url, *[agents.OpenAIResponsesModel] * responses)
    parts = {"instructions": instructions, "tools": [*map(agents.function_tool, tools)]}
    agent = agents.Agent(name or "Assistant", model=model, output_type=output, **parts)

    async def ask(prompt="Help me.", state=None):
        return (await DurableRunner(**options).run(agent, prompt, context=state)).final_output

    return ask


def langgraph(url, instructions=None, tools=(), output=None, responses=False, name=None, **options):
    model = langgraph_shop.model_at(url).model_copy(update={"use_responses_api": responses})
    parts = {"system_prompt": instructions, "response_format": output and ToolStrategy(output)}
    if callable(instructions):
        parts["middleware"] = [dynamic_prompt(parts.pop("system_prompt"))]
    agent = create_agent(model, tools, name=name, **parts, **options)

    async def ask(prompt="Help me.", state=None):
        result = await agent.ainvoke({"messages": [prompt]}, context=state)
        return result["structured_response"] if output else str(result["messages"][-1].text)

    return ask


FRAMEWORKS = [pydantic_ai, openai_agents, langgraph]
