"""A client that searches executions and reads them by id, on any node."""

import asyncio
import random
from urllib.parse import urlencode

from support.sim.checks.history import Search, arguments_of
from support.sim.clients.base import Client, Environment
from timeball.client import messages

MEAN_PAUSE_S = 0.8
_READS_AT_REST = 6
"""On each node: of the executions that its search has returned, and of those that it has not."""


class Reader(Client):
    """Each read is strongly consistent, so it must see every entry applied before it was sent."""

    def __init__(self, around: Environment, name: str, rng: random.Random) -> None:
        super().__init__(around, name, rng)
        self.ended = asyncio.Event()
        self._history = around.history

    async def read_until_the_end(self) -> None:
        around, rng = self.around, self.rng
        while around.true_ms() < around.ends_ms:
            await asyncio.sleep(rng.expovariate(1 / MEAN_PAUSE_S))
            self._node = rng.choice(around.nodes)
            if names := [name for name, one in self._history.records.items() if one.facts]:
                name = rng.choice(names[-rng.choice([5, len(names)]) :])
                await (self._read(name) if rng.random() < 0.3 else self._search_like(name))
        self.ended.set()

    async def audit(self, node: str) -> None:
        """Check that a node of a cluster at rest returns every finished execution that it must."""
        history, self._node = self._history, node
        pages = await self._search(Search("finished"), 1_000)
        if pages is None:
            self.around.violated(f"stuck: {node} does not return its history")
            return
        found = {one.execution_id for page in pages for one in page.executions}
        missing = [name for name, one in history.records.items() if one.view and name not in found]
        needed = [name for name in missing if not history.may_be_gone(name)]
        for names in (needed or missing, sorted(found)):
            for name in self.rng.sample(names, min(len(names), _READS_AT_REST)):
                await self._read(name)

    async def _read(self, name: str) -> None:
        history, since = self._history, self._history.index
        path = f"/v1/executions/{name}?consistency=strong"
        answer = await self.ask("GET", path, kind=messages.ExecutionView, retry_for_s=2.0)
        if isinstance(answer, messages.ExecutionView):
            self._report(history.judge_view(answer, since))
        elif answer is not None and history.records[name].index <= since:
            self._report(history.judge_missing(name, answer))

    async def _search_like(self, name: str) -> None:
        rng, facts = self.rng, self._history.records[name].facts
        state = rng.choice(["any", "any", "unfinished", "unfinished", "finished", "dead"])
        arguments = arguments_of(facts.payload)
        if arguments and rng.random() < 0.8:
            search = Search(state, argument=rng.choice(arguments))
        elif rng.random() < 0.6:
            search = Search(state, error="simulated")
        else:
            search = Search(rng.choice(["unfinished", "dead"]), facts.queue)
        await self._search(search, rng.choice([4, 100]))

    async def _search(self, search: Search, limit: int) -> list[messages.SearchPage] | None:
        """Return every page; None if some page had no response."""
        history, since = self._history, self._history.index
        terms = ['{}="{}"'.format(*search.argument)] if search.argument else []
        terms += [f"error:{search.error}"] if search.error else []
        query = {"state": search.state, "queue": search.queue, "q": " ".join(terms)}
        query |= {"limit": str(limit), "consistency": "strong"}
        pages: list[messages.SearchPage] = []
        while not pages or query["cursor"]:
            path = "/v1/history/executions?" + urlencode({k: v for k, v in query.items() if v})
            page = await self.ask("GET", path, kind=messages.SearchPage, retry_for_s=2.0)
            if isinstance(page, messages.Problem):
                self.around.broken(f"{path} was refused: {page}")
            if not isinstance(page, messages.SearchPage):
                return None
            pages.append(page)
            query["cursor"] = page.cursor or ""
        self._report(history.judge_search(search, pages, since))
        for page in pages:
            for found in page.executions if page.history.state in ("complete", "off") else ():
                self._report(history.judge_listed(found, since))
        return pages

    def _report(self, violations) -> None:
        for violation in violations:
            self.around.violated(violation)
