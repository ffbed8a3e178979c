"""An operator who pauses, resumes and cancels jobs, and then reads the audit log.

The log must have each acknowledged action once or count it as dropped, and any other at most once.
If the nodes need keys, the operator has signed in, and the entries must have their name.
"""

import asyncio
import contextlib
import random
import warnings
from collections import Counter
from collections.abc import Collection

import jwt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from support.sim.clients.base import AUDITED, Environment
from support.sim.clients.real_client import TEMPORARY, real_client, urls_of
from support.sim.loop import Process
from support.sim.node import SIGN_ON, Place
from timeball.client import After
from timeball.client.errors import IncompleteHistoryWarning, NotFound
from timeball.cluster.state.machine import StateMachine

MEAN_PAUSE_S = 1.0
_PERSON = "operator@example.com"


def _token() -> str:
    claims = {"iss": SIGN_ON.issuer, "aud": SIGN_ON.audience, "exp": 2**40}
    claims |= {"email": _PERSON, "groups": ["on-call"]}
    return jwt.encode(
        claims, jwt.Key.load(Ed25519PrivateKey.from_private_bytes(bytes(32)), "EdDSA")
    )


class AuditWorkload:
    """The operator, and the check of the log."""

    name = "audit"

    def __init__(self, around: Environment, seed: int, places: Collection[Place]) -> None:
        self.around = around
        self.rng = random.Random(f"{seed}/audit")
        self.ended = asyncio.Event()
        self._urls = urls_of(places)
        self._token = _token() if any(one.settings.auth for one in places) else None
        self._dropped: Counter[str] = Counter()
        self._acknowledged: set[tuple[str, str]] = set()

    def start(self) -> list[AuditWorkload]:
        """Return the clients that must end before the final checks."""
        process = Process(self.around.loop, self.name)
        self._client = real_client(
            self.around, self._urls, self.name, process, self.rng, api_key=self._token
        )
        process.start(self._run())
        return [self]

    def applied(self, state: StateMachine) -> None:
        """Note how many entries a small memory budget has removed."""
        self._dropped |= Counter({x.action: x.count for x in state.audit.dropped.values()})

    async def _run(self) -> None:
        around = self.around
        has_leftovers = False
        while around.true_ms() < around.ends_ms:
            try:
                await self._act()
            except (*TEMPORARY, NotFound):
                has_leftovers = True
            await asyncio.sleep(self.rng.uniform(0, 2 * MEAN_PAUSE_S))
        while not (around.is_calm if has_leftovers else around.honest):  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        while True:
            with contextlib.suppress(*TEMPORARY):
                if has_leftovers:
                    await self._cancel_leftovers()
                await self._check()
                break
            await asyncio.sleep(0.5)
        self.ended.set()

    async def _act(self) -> None:
        client = self._client
        job = await client.create(queue=AUDITED, schedule=After(delay_ms=86_400_000))
        if self._token:
            self._acknowledged.add(("createJob", job.job_id))
        await client.pause_execution(job.execution_id)
        self._acknowledged.add(("pauseExecution", job.job_id))
        for _ in range(2):  # the second changes nothing
            await client.cancel(job.job_id)
            self._acknowledged.add(("cancelJob", job.job_id))

    async def _cancel_leftovers(self) -> None:
        """A call that has given up leaves a job, which would keep the cluster from its rest."""
        waiting = self._client.executions(queue=AUDITED, state="scheduled", consistency="strong")
        with contextlib.suppress(NotFound):  # the queue exists only while it has jobs
            for job_id in [each.job_id async for each in waiting]:
                await self._client.cancel(job_id)
                self._acknowledged.add(("cancelJob", job_id))

    async def _check(self) -> None:
        warnings.filterwarnings("ignore", "the audit log was full", IncompleteHistoryWarning)
        entries = self._client.audit_log(queue=AUDITED, consistency="strong")
        # A bulk action that names no queue is listed too, and has no job.
        actors = [((x.action, x.job_ids[0]), x.actor) async for x in entries if x.job_ids]
        found = Counter([action for action, _ in actors])
        if self._token:
            own = [actor for action, actor in actors if action in self._acknowledged]
            self.around.history.counts["audit entries of a person"] += len(own)
            if others := set(own) - {_PERSON}:
                self.around.violated(f"audit_actor: a person's actions are logged as {others}")
        self.around.history.counts["audit entries"] += len(found)
        if repeated := [action for action, count in found.items() if count > 1]:
            self.around.violated(f"audit_twice: {repeated[:3]} are in the log more than once")
        missing = sorted(self._acknowledged - set(found))
        if Counter(action for action, _ in missing) - self._dropped:
            self.around.violated(f"audit_lost: {missing[:3]} are not in the log")
