"""The agent of `scenario` in Pydantic AI."""

from openai import AsyncOpenAI
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from support.agents.shop import look_up, refund
from timeball.client.agents.pydantic_ai import Durable


def model_at(url, name="mock"):
    client = AsyncOpenAI(base_url=url, api_key="none", max_retries=0)
    return OpenAIChatModel(name, provider=OpenAIProvider(openai_client=client))


async def ask(question: str, model_url: str) -> str:
    durable = Durable(stream="tokens")
    agent = Agent(model_at(model_url), tools=[look_up, refund], capabilities=[durable])
    return (await agent.run(question)).output
