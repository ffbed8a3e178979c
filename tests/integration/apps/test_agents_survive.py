"""An agent of each framework survives killed workers and a failover, and repeats nothing."""

import pytest

pytest.register_assert_rewrite("support.agents.scenario")

from support.agents.scenario import check_agent_survives  # noqa: E402


@pytest.mark.parametrize("framework", ["pydantic_ai", "openai_agents", "langgraph"])
async def test_an_agent_survives_two_kills_and_a_failover(framework, tmp_path):
    await check_agent_survives(f"support.agents.{framework}_shop", tmp_path)
