"""The agent of `scenario` in LangGraph."""

from langchain_openai import ChatOpenAI

from support.agents.shop import look_up, refund
from timeball.client.agents.langgraph import create_agent


def model_at(url, name="mock"):
    return ChatOpenAI(model=name, base_url=url, api_key="none", max_retries=0)


async def ask(question: str, model_url: str) -> str:
    agent = create_agent(model_at(model_url), [look_up, refund], stream="tokens")
    return (await agent.ainvoke({"messages": [question]}))["messages"][-1].content
