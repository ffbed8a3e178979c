"""Pydantic AI's own suite for durable engines. Every cell must be `supported`."""

import pytest
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

from timeball.client import NonRetryable, current_client, task
from timeball.client.agents.pydantic_ai import Durable


class Engine:
    """Each run ends as a dead letter, because that can be replayed from any checkpoint."""

    name = "Timeball"

    def __init__(self, cluster):
        self.cluster = cluster
        self.outputs = []

    def durability(self):
        return Durable()

    async def run(self, agent, prompt):
        @task
        async def ask() -> None:
            try:
                self.outputs.append((await agent.run(prompt)).output)
            except Exception as error:  # noqa: BLE001 (the suite judges it)
                self.outputs.append(error)
            raise NonRetryable("to be replayed")

        return await self.finish((await ask.aenqueue()).execution_id)

    async def recover(self, run, *, after=None):
        first_lost = None if after is None else run.units[after]
        await current_client().replay([run.id], from_checkpoint=first_lost)
        return await self.finish(run.id)

    async def finish(self, execution_id):
        await self.cluster.arun_until_idle()
        run = EngineRun(execution_id, self.outputs.pop())
        async for each in current_client().checkpoints(execution_id):
            if not each.name.startswith("$"):
                has_raised = isinstance(each.value, dict) and "$raised" in each.value
                (run.failed if has_raised else run.units).append(each.name)
        return run


class TestTimeball(DurableEngineSuite):
    @pytest.fixture
    def anyio_backend(self):
        return "asyncio"

    @pytest.fixture
    def engine(self, jobs, monkeypatch):
        monkeypatch.setenv("PYDANTIC_AI_REQUIRE_CONFORMANCE_EXTRAS", "1")  # skip no cell
        return Engine(jobs.cluster)
