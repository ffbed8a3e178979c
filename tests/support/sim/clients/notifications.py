"""A client that keeps a notification rule of each kind, and receives their notifications.

A rule must report each death once.
"""

import asyncio
import random

import msgspec

from support.sim.clients.base import NOTIFIED, Client, Environment
from timeball.client import messages
from timeball.client.messages import NotificationCondition as Condition

WATCHED = ("even", "kept", "steps-1", "durable")
"""The queues whose dead letters are counted."""
DEATHS = "deaths"
_RULES = {
    DEATHS: Condition("job_died", queues=WATCHED),
    "workflows": Condition("workflow_failed"),
    "schedules": Condition("schedule_overdue", for_ms=2_000),
    "queues": Condition("queue_stuck", for_ms=1_000),
    "limits": Condition("cluster_near_limit"),
}
_JOB = messages.NotificationJob(
    queue=NOTIFIED, retry=messages.Retry(max_attempts=100, initial_ms=100, max_ms=500)
)
_PATH = "/v1/notification-rules"
REPORT_S = 20.0
"""How long a cluster at rest has to report the remaining deaths."""


class Subscriber(Client):
    """Checks that the notifications of a rule count each unhandled death once."""

    def __init__(self, around: Environment, name: str, rng: random.Random) -> None:
        super().__init__(around, name, rng)
        self.ended = asyncio.Event()
        self._created: tuple[int, int] | None = None
        """The entries between which the rule for deaths was created."""
        self._counted: dict[str, int] = {}
        """By execution id: the deaths that a notification reports."""
        self.process.start(self._subscribe())
        self.process.start(self._receive())

    async def _subscribe(self) -> None:
        history = self.around.history
        # A small budget has room for only the first.
        for name, condition in self.rng.sample([*_RULES.items()], len(_RULES)):
            rule = messages.NotificationRulePut(condition=condition, job=_JOB, group_ms=1_000)
            before = history.index
            put = await self.insist(
                "PUT", f"{_PATH}/{name}", messages.NotificationRuleChanged, rule
            )
            if isinstance(put, messages.Problem):
                self.expect_full(put, f"the rule {name}")
            elif name == DEATHS:
                self._created = before, history.index
            elif self.rng.random() < 0.3:
                await self.insist("POST", f"{_PATH}/{name}/test", messages.NotificationTestSent)
        self.ended.set()

    async def _receive(self) -> None:
        while True:
            claim = messages.Claim(
                queue=NOTIFIED,
                worker=self.name,
                max_executions=20,
                wait_ms=8_000,
                lease_ms=1_500,
                request_id=self.new_id(),
            )
            answer = await self.ask("POST", "/v1/claims", claim, kind=messages.Claimed, timeout_s=9)
            if not isinstance(answer, messages.Claimed) or not answer.executions:
                continue
            for one in answer.executions:
                sent = msgspec.convert(one.payload["notification"], messages.Notification)
                self.around.history.counts[f"notifications of {sent.rule}"] += 1
                if sent.rule == DEATHS:
                    self._counted[one.execution_id] = sent.count
            done = [messages.Success(one.execution_id, one.token) for one in answer.executions]
            body = messages.Successes(done)
            await self.ask("POST", "/v1/executions/complete", body, kind=messages.Reports)

    async def close(self) -> None:
        """Once nothing else runs: wait for the last deaths to be reported, and delete the rules."""
        around = self.around
        if self._created is not None:
            unhandled = around.history.unhandled.deaths
            deaths = [index for index, queue in unhandled if queue in WATCHED]
            most, least = (sum(index > since for index in deaths) for since in self._created)
            ends_s = around.loop.time() + REPORT_S
            while sum(self._counted.values()) < least and around.loop.time() < ends_s:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            if not least <= (counted := sum(self._counted.values())) <= most:
                around.violated(f"notifications: {counted} of {least} to {most} deaths reported")
        for name in _RULES:
            await self.insist("DELETE", f"{_PATH}/{name}", messages.NotificationRuleChanged)
