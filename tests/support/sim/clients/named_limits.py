"""Declares and changes named limits, which the jobs of all other clients use.

A customer with a limited API key keeps one key paused, and sends jobs of others past it.
"""

import asyncio
import random
from typing import Any

from support.sim.clients.base import LIMITED, Client, Environment
from support.sim.limit_uses import DECLARED, KEYS, MAX_COST, PARTNER, TENANT
from timeball.client import messages
from timeball.client.messages.key_secrets import key_digest

MEAN_PAUSE_S = 1.0
DELAY_S = 20.0
"""Once faults have ended, a job with a key of its own must end within this time."""
_CUSTOMER_KEY = "tb_" + "c" * 43
_REVOKED_KEY = "tb_" + "f" * 43
_OWN = "customer"
"""The only limit that the customer may use, and that the operator leaves alone."""


def _rate(executions: int, burst: int | None = None) -> messages.RateLimit:
    return messages.RateLimit(executions=executions, per_ms=1_000, burst=burst)


class LimitsOperator(Client):
    """At the end it lifts only what would never end by itself, so a lost wake-up shows."""

    def __init__(self, around: Environment, name: str, rng: random.Random) -> None:
        super().__init__(around, name, rng)
        self.ended = asyncio.Event()
        self._paused: dict[tuple[str, str | None], None] = {}
        self.process.start(self._operate())

    async def _operate(self) -> None:
        around, rng = self.around, self.rng
        if await self._declare_all():
            around.limit_uses.is_on = True
            customer = Customer(around, "customer", random.Random(rng.random()))
            while around.true_ms() < around.ends_ms:
                await self._change(rng.choice([*DECLARED]), rng.choice([None, *KEYS]))
                await asyncio.sleep(rng.expovariate(1 / MEAN_PAUSE_S))
            while not around.is_calm:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            for name, key in self._paused:
                await self._update(name, key, paused=False)
            await customer.ended.wait()
        self.ended.set()

    async def _declare_all(self) -> bool:
        around = self.around
        limits = {**DECLARED, _OWN: messages.DeclaredLimit(_OWN, "app", 1)}
        while around.true_ms() < around.ends_ms:
            await self._declare(*limits.values())
            if around.named_limits.state.limits.definitions.keys() >= limits.keys():
                return True
            await asyncio.sleep(0.2)
        return False

    async def _declare(self, *limits: messages.DeclaredLimit) -> None:
        body = messages.QueueDeclarations(limits=limits, force=True)
        await self.ask("POST", "/v1/queues", body, kind=Any, retry_for_s=3.0)

    async def _change(self, name: str, key: str | None) -> None:
        rng, roll, declared = self.rng, self.rng.random(), DECLARED[name]
        rate = rng.choice([_rate(MAX_COST), _rate(12), _rate(30), _rate(10, MAX_COST)])
        values = {"max_concurrency": rng.choice([1, 2, 5])} if declared.max_concurrency else {}
        values |= {"rate_limit": rate} if declared.rate_limit else {}
        if roll < 0.2:
            self._paused[name, key] = None
            await self._update(name, key, paused=True)
        elif roll < 0.45 and self._paused:
            await self._update(*rng.choice([*self._paused]), paused=False)
        elif roll < 0.65:
            hold = messages.LimitHold(key=key, delay_ms=rng.choice([50, 700, 2_500]))
            await self.ask("POST", f"/v1/limits/{name}/hold", hold, kind=Any, retry_for_s=3.0)
        elif roll < 0.82:
            await self._update(name, key, **values)
        elif roll < 0.9:
            await self._update(name, key, reset=True)
        elif roll < 0.97 or self.around.limits.refuses:  # there may be no room to declare it again
            await self._declare(messages.DeclaredLimit(name, "app", **values))
        else:
            await self.insist("DELETE", f"/v1/limits/{name}", Any)
            await asyncio.sleep(0.5)
            while name not in self.around.named_limits.state.limits.definitions:
                await self._declare(declared)

    async def _update(self, name: str, key: str | None, **fields: Any) -> None:
        update = messages.LimitUpdate(key=key, **fields)
        answer = await self.insist("PATCH", f"/v1/limits/{name}", messages.LimitView, update)
        if isinstance(answer, messages.Problem):
            self.expect_full(answer, f"a change of limit {name}")


class Customer(Client):
    """Submits and runs jobs with an API key that has one queue and one limit."""

    def __init__(self, around: Environment, name: str, rng: random.Random) -> None:
        super().__init__(around, name, rng)
        self.ended = asyncio.Event()
        self._limited = Client(around, f"{name}-key", rng)
        self._limited.process = self.process
        self._limited.api_key = _CUSTOMER_KEY
        self._finished: set[str] = set()
        self.process.start(self._run())

    async def _run(self) -> None:
        around = self.around
        key = messages.NewApiKey(
            name=self.name,
            roles=("read", "submit", "work"),
            queues=(LIMITED,),
            limits=(_OWN,),
            sha256=key_digest(_CUSTOMER_KEY).hex(),
            expires_at="2900-01-01T00:00:00Z",
        )
        created = await self.insist("POST", "/v1/apikeys", Any, key)
        if isinstance(created, messages.Problem):
            self.expect_full(created, "an API key")
        elif await self._pause(True):
            self.process.start(self._work())
            blocked = [await self._submit(_OWN, "paused") for _ in range(3)]
            if blocked[0] is not None:
                await self._limited.insist("POST", f"/v1/jobs/{blocked[0]}/cancel", Any)
            while not around.honest:
                await self._submit(_OWN, self.rng.choice(KEYS))
                await self._try_another_limit()
                await asyncio.sleep(self.rng.expovariate(1 / 3))
            await self._check_delay(await self._submit(_OWN, "new"))
            if self._finished.intersection(blocked):
                around.violated("limit_paused: a job of the paused key has run")
            while not around.is_calm:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
        await self._pause(False)
        await self._check_revocation()
        self.ended.set()

    async def _check_revocation(self) -> None:
        former = Client(self.around, "former", self.rng)
        former.process, former.api_key = self.process, _REVOKED_KEY
        key = messages.NewApiKey(
            name=former.name, roles=("submit",), sha256=key_digest(_REVOKED_KEY).hex()
        )
        await self.insist("POST", "/v1/apikeys", Any, key)
        await self.insist("POST", f"/v1/apikeys/{former.name}/revoke", Any)
        answer = await former.insist("POST", "/v1/jobs", Any, messages.NewJob(queue=LIMITED))
        if getattr(answer, "status", None) != 401:
            self.around.violated(f"revoked_key: its request gets {answer}")

    async def _pause(self, paused: bool) -> bool:
        update = messages.LimitUpdate(key="paused", paused=paused)
        answer = await self.insist("PATCH", f"/v1/limits/{_OWN}", messages.LimitView, update)
        return isinstance(answer, messages.LimitView)

    async def _create(self, limit: str, key: str) -> Any:
        retry = messages.Retry(max_attempts=100, initial_ms=50, max_ms=500)
        job = messages.NewJob(queue=LIMITED, retry=retry, limits=(messages.LimitUse(limit, key),))
        return await self._limited.insist("POST", "/v1/jobs", messages.JobCreated, job)

    async def _submit(self, limit: str, key: str) -> str | None:
        if isinstance(answer := await self._create(limit, key), messages.JobCreated):
            return answer.job_id
        self.expect_full(answer, "a job of the customer")
        return None

    async def _try_another_limit(self) -> None:
        ask, other = self._limited.ask, self.rng.choice([TENANT, PARTNER])
        hold = messages.LimitHold(delay_ms=1)
        answers = [
            await self._create(other, ""),
            await ask("POST", f"/v1/limits/{other}/hold", hold, kind=Any),
            await ask("GET", f"/v1/limits/{other}", kind=Any),
        ]
        for answer in filter(None, answers):
            self.around.named_limits.counts["refusals of an API key"] += 1
            if getattr(answer, "status", None) != 403 and not self.is_full(answer):
                self.around.violated(f"limit_access: the customer gets {answer} for {other}")
        listed = await ask("GET", "/v1/limits", kind=messages.LimitList)
        if names := {each.name for each in getattr(listed, "limits", ())} - {_OWN}:
            self.around.violated(f"limit_access: the customer sees the limits {sorted(names)}")

    async def _check_delay(self, job_id: str | None) -> None:
        ends_s = self.around.loop.time() + DELAY_S
        while job_id is not None and job_id not in self._finished:
            if self.around.loop.time() > ends_s:
                self.around.violated(f"limit_delay: job {job_id} waits behind a paused key")
                return
            await asyncio.sleep(0.2)

    async def _work(self) -> None:
        ask = self._limited.ask
        while True:
            claim = messages.Claim(
                queue=LIMITED,
                worker=self.name,
                wait_ms=1_500,
                lease_ms=2_000,
                request_id=self.new_id(),
            )
            answer = await ask("POST", "/v1/claims", claim, kind=messages.Claimed, timeout_s=2.5)
            for each in getattr(answer, "executions", ()):
                self._finished.add(each.job_id)
                done = messages.Successes([messages.Success(each.execution_id, each.token)])
                await ask("POST", "/v1/executions/complete", done, kind=messages.Reports)
            if not isinstance(answer, messages.Claimed):
                await asyncio.sleep(0.3)
