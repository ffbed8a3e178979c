"""A check before a deploy finds an agent that is added or swapped under a waiting run."""

import pytest
from pydantic_ai import Agent
from pydantic_ai.messages import ModelResponse, TextPart
from pydantic_ai.models.function import FunctionModel

from support.deploy_checks import findings, release, started
from timeball.client import current_execution
from timeball.client.agents.pydantic_ai import Durable
from timeball.testing import VirtualCluster


@pytest.mark.parametrize("is_named", [True, False])
async def test_replay_finds_an_added_or_swapped_agent_without_asking_a_model(is_named):
    async def model(messages, _info):
        asked.append(messages)
        return ModelResponse([TextPart("ok")])

    def version(*roles):
        async def order():
            for role in roles:
                name = role if is_named else None
                options = {"name": name, "instructions": role, "capabilities": [Durable()]}
                await Agent(FunctionModel(model), **options).run("Go.")
            await current_execution().receive("approval")

        return release(order)

    asked = []
    async with VirtualCluster(patience_s=60) as cluster:
        await started(client := cluster.client(), version("writer"))
        assert not await findings(client, version("writer"))
        assert (await findings(client, version("triage", "writer"))).startswith("error")
        # Only its instructions tell an agent without a name from another.
        severity = "error" if is_named else "warning"
        assert (await findings(client, version("triage"))).startswith(severity)
    assert len(asked) == 1
