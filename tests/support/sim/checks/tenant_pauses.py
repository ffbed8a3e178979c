"""A client that pauses tenants, and a checker of their leases."""

import asyncio
import random
from collections import Counter
from collections.abc import Iterator

from support.sim.checks.entries import unwrapped
from support.sim.clients.base import Client, Environment
from timeball.client import messages
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.operations import (
    NUMBERED_PER_ENTRY,
    SetTenantPaused,
    decode_entry,
)

TENANTS = ("a", "b")


class TenantPauser(Client):
    """Pauses and resumes tenants until the end of the run, and leaves them resumed."""

    def __init__(self, around: Environment, name: str, rng: random.Random) -> None:
        super().__init__(around, name, rng)
        self.ended = asyncio.Event()
        self.process.start(self._pause())

    async def _pause(self) -> None:
        around, rng = self.around, self.rng
        used = set()
        while True:
            await asyncio.sleep(min(rng.expovariate(1 / 2), 10))
            if around.true_ms() >= around.ends_ms:
                break
            used.add(tenant := rng.choice(TENANTS))
            is_paused = await self._switch(tenant, "pause")
            await asyncio.sleep(rng.choice([0, 0.02, 0.3, 1.5, 4]))
            found = await self.insist("GET", "/v1/tenants?consistency=strong", messages.TenantList)
            # After a lost request, an old resume may take effect late.
            is_known = is_paused and isinstance(found, messages.TenantList) and not self.doubts
            if is_known and [one.tenant for one in found.tenants if one.paused_at] != [tenant]:
                around.violated("tenant pause: it was acknowledged, and is lost")
            await self._switch(tenant, "resume")
        if self.doubts:  # a lost request may yet pause one
            while not around.is_calm:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            for tenant in sorted(used):
                await self._switch(tenant, "resume")
        self.ended.set()

    async def _switch(self, tenant: str, verb: str) -> bool:
        answer = await self.insist("POST", f"/v1/tenants/{tenant}/{verb}", messages.TenantChanged)
        if isinstance(answer, messages.Problem):
            self.around.violated(f"tenant pause: {verb} was refused: {answer.detail}")
        self.around.log("tenant", tenant, verb)
        return isinstance(answer, messages.TenantChanged)


def find_paused_leases(
    state: StateMachine, index: int, entry: bytes, counts: Counter[str]
) -> Iterator[str]:
    """Return a violation for each lease that an entry grants to a tenant that was paused before.

    Cancelled jobs clean up meanwhile (guides/tenants.md). No worker gets the run of a scheduled
    workflow, so only its steps wait (reference/protocol/workflows.md).
    """
    if not state.paused_tenants:
        return
    counts["entries in a tenant's pause"] += 1
    operations = [unwrapped(one) for one in decode_entry(entry).operations]
    switched = {one.tenant for one in operations if isinstance(one, SetTenantPaused)}
    for token, execution in state.leased.items():
        job = execution.job
        is_new = token // NUMBERED_PER_ENTRY == index and job.options.workflow is None
        is_paused = job.tenant in state.paused_tenants and job.tenant not in switched
        if is_new and is_paused and not execution.cancel_requested:
            yield f"tenant pause: lease {token} is granted"
