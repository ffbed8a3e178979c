"""A task whose agents choose a flight, which it buys after an approval. A test deploys changes."""

import json

from pydantic import BaseModel

from support.agents.model_server import Call, Say
from timeball.client import current_execution


class Flight(BaseModel):
    number: int


class Travel:
    """The deployed code. Its model names another flight in each answer."""

    def __init__(self, framework, model):
        def search(city: str) -> str:
            """Search."""
            self.effects.append("searched")
            return city

        self.framework, self.model, self.effects = framework, model, []
        self.roles = ["Translate.", "Summarise."]
        self.instructions, self.prompt = "Find a flight.", "To Rome."
        self.tool, self.output, self.name = search, Flight, None
        model.script += [self.answer] * 12

    def answer(self, request):
        tools = [each["function"]["name"] for each in request.get("tools") or ()]
        if not tools:
            return Say(request["messages"][0]["content"], exact=True)
        if request["messages"][-1]["role"] == "user":
            return Say("", [Call(tools[0], {"city": "Rome"})], exact=True)
        flight = dict.fromkeys(self.output.model_fields, "1A") | {
            "number": len(self.model.requests)
        }
        if len(tools) > 1:
            return Say("", [Call(tools[1], flight)], exact=True)
        return Say(json.dumps(flight), exact=True)

    async def plan(self):
        url = self.model.url
        for role in self.roles:
            if await self.framework(url, role)("Ciao.") != role:
                self.effects.append(f"{role} got the answer of another")
        planner = self.framework(url, self.instructions, [self.tool], self.output, name=self.name)
        return await planner(self.prompt)

    def task(self):
        async def book():
            run, flight = current_execution(), await self.plan()
            await run.receive("approval")
            await run.checkpoint("buy", self.effects.append, f"bought {flight.number}")

        return book
