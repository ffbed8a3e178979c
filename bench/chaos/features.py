"""The part of a chaos load that uses every feature, each about once a second.

Most jobs have a unique `item` in their payload. `Expected` says how each item must end.
"""

import asyncio
import itertools
import sqlite3
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from timeball.bench.chaos import feature_worker
from timeball.bench.chaos.audit import Expected, search
from timeball.bench.chaos.feature_worker import ITEMS, LIMITED, RELAYED, RETRY
from timeball.bench.durable import shop
from timeball.bench.harness import numbered_jobs
from timeball.bench.members import STEPS
from timeball.client import Client, Outbox, OutcomeUnknown, PermissionDenied, TimeballError
from timeball.client.api.refused_jobs import with_refusals
from timeball.client.messages import After, Debounce, NewJob, NewStep
from timeball.client.messages.notifications import (
    NOTIFICATION_QUEUE,
    NotificationCondition,
    NotificationJob,
)
from timeball.cluster.dev.timeouts import waiting_for

PAUSE_S = 1.0
TIMEOUT_MS = 60_000
"""The client repeats a call for this long, which outlasts every fault."""
BATCH = 10
QUOTA = 5
RULE = "dead-letters"
RUNAWAY = "runaway"
"""A queue without workers, for bulk actions."""
QUEUES = (ITEMS, LIMITED, RELAYED, RUNAWAY, NOTIFICATION_QUEUE, numbered_jobs.QUEUE, shop.QUEUE)


def retrying_client(urls: list[str], api_key: str | None = None) -> Client:
    """Return a client whose calls outlast every fault."""
    return Client(urls, api_key=api_key, timeout_ms=TIMEOUT_MS)


def _job(queue: str, item: str, **options: Any) -> NewJob:
    return NewJob(queue=queue, payload={"item": item}, retry=RETRY, **options)


class Features:
    """Uses each feature in a loop of its own, and notes what must become of the work."""

    def __init__(
        self,
        client: Client,
        urls: list[str],
        nodes: Mapping[str, Client],
        directory: Path,
        expected: Expected,
    ) -> None:
        """`client` uses all `urls`, and each of `nodes` only one."""
        self.expected = expected
        self._client = client
        self._urls = urls
        self._nodes = nodes
        self._database = directory / feature_worker.OUTBOX_FILE
        self._outbox = Outbox(self._database)
        self._task = feature_worker.relayed_task(self._outbox)

    async def start(self) -> None:
        """Create the outbox, the quota and the notification rule."""
        await asyncio.to_thread(self._outbox.create_tables)
        await self._client.update_queue(LIMITED, max_pending=QUOTA)
        died = NotificationCondition("job_died", queues=[numbered_jobs.QUEUE])
        job = NotificationJob(retry=RETRY)
        await self._client.put_notification_rule(RULE, died, job, group_ms=1_000)

    def parts(self, stop: asyncio.Event) -> list[Coroutine[Any, Any, None]]:
        """Return one loop for each feature, to run until `stop`."""
        steps = {
            "durable": self._order,
            "workflows": self._workflow,
            "debounce": self._debounce,
            "bulk": self._bulk,
            "outbox": self._transaction,
            "quotas": self._exceed_quota,
            "api_keys": self._use_key,
            "search": self._submit_and_search,
        }
        return [self._repeat(rule, step, stop) for rule, step in steps.items()]

    async def relayed(self, timeout_s: float) -> None:
        """Wait until the outbox has a relay and no pending row. Raises `WaitTimedOut`."""
        async with waiting_for("a worker to relay the outbox", timeout_s):
            while True:
                status = await asyncio.to_thread(self._outbox.status)
                if status.relay and not status.pending:
                    return
                await asyncio.sleep(PAUSE_S / 10)

    async def end_notifications(self) -> int:
        """Delete the rule, so that it creates no more jobs. Return its unreported events."""
        # The audit allows one dead letter without a notification for each unreported event.
        (rule,) = await self._client.notification_rules(consistency="strong")
        await self._client.delete_notification_rule(RULE)
        return rule.unreported

    async def _repeat(
        self, rule: str, step: Callable[[int], Awaitable[None]], stop: asyncio.Event
    ) -> None:
        for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            try:
                await step(number)
            except TimeballError as error:
                self.expected.finding(rule).violated(f"step {number}", f"a call failed: {error!r}")
            await asyncio.sleep(PAUSE_S)

    async def _order(self, number: int) -> None:
        """With a timeout, a short sleep suspends instead of staying in its worker."""
        fulfil = shop.fulfil.with_options(timeout_ms=600_000) if number % 4 else shop.fulfil
        job = await fulfil.submit(self._client, number, "")
        self.expected.orders[number] = job.execution_id
        # The delay varies, so that some messages arrive before the task's `receive` and some after.
        await asyncio.sleep(number % 3 * shop.SLEEP_MS / 1_000)
        with suppress(OutcomeUnknown):  # the order ends only if it has arrived
            await job.send_message("approval", shop.Approval(by=str(number)))

    async def _workflow(self, number: int) -> None:
        payloads = {name: {"item": f"flow-{number}-{name}"} for name in STEPS}
        payloads["merge"]["follow_up"] = follow_up = f"flow-{number}-follow-up"
        steps = {
            name: NewStep(queue=ITEMS, payload=payloads[name], retry=RETRY, after=parents)
            for name, parents in STEPS.items()
        }
        await self._client.create_workflow(steps)
        for item in (follow_up, *(payload["item"] for payload in payloads.values())):
            self.expected.items[item] = ("workflows", "succeeded")

    async def _debounce(self, number: int) -> None:
        """The earlier submits are merged, unless a fault delays the later ones."""
        debounce = Debounce(key=f"burst-{number}", delay_ms=500)
        earlier = None
        for item in (f"burst-{number}-{place}" for place in range(3)):
            job = _job(ITEMS, item, debounce=debounce)
            (created,) = await with_refusals(self._client.create_many([job]))
            # A merge replaces the earlier payload, so that item must then have no execution.
            if created.merged and earlier:
                self.expected.items[earlier] = ("debounce", None)
            self.expected.items[earlier := item] = ("debounce", "succeeded")

    async def _bulk(self, number: int) -> None:
        items = [f"runaway-{number}-{place}" for place in range(BATCH)]
        await self._submit("bulk", RUNAWAY, items, "cancelled", schedule=After(delay_ms=3_600_000))
        while True:
            with suppress(OutcomeUnknown):  # a second action finds nothing left to cancel
                action = await self._client.start_bulk("cancel", queue=RUNAWAY)
                await self._client.wait_for_bulk(action.bulk_id)
                return

    async def _transaction(self, number: int) -> None:
        item = f"row-{number}"
        commits = number % 4 != 1

        def write() -> None:
            # The workers relay from this file, and one may be frozen while it holds the lock.
            with closing(sqlite3.connect(self._database, timeout=TIMEOUT_MS / 1_000)) as connection:
                connection.execute("BEGIN IMMEDIATE")
                self._task.using(connection).enqueue(item)
                connection.execute("COMMIT" if commits else "ROLLBACK")

        await asyncio.to_thread(write)
        self.expected.items[item] = ("outbox", "succeeded" if commits else None)

    async def _exceed_quota(self, number: int) -> None:
        items = [f"limited-{number}-{place}" for place in range(BATCH)]
        accepted = await self._submit(
            "quotas", LIMITED, items, "succeeded", schedule=After(delay_ms=200)
        )
        # The quota counts pending jobs. These are delayed, so none of the batch can make room.
        if accepted > QUOTA:
            self.expected.finding("quotas").violated(
                LIMITED, f"it accepted {accepted} jobs at once"
            )

    async def _submit(
        self, rule: str, queue: str, items: list[str], state: str, **options: Any
    ) -> int:
        """Return how many were accepted. The others must not exist."""
        jobs = [_job(queue, item, **options) for item in items]
        results = await with_refusals(self._client.create_many(jobs))
        for item, created in zip(items, results, strict=True):
            self.expected.items[item] = (rule, state if created.status == "created" else None)
        return sum(created.status == "created" for created in results)

    async def _use_key(self, number: int) -> None:
        name = f"key-{number}"
        key = await self._client.create_api_key(name, "submit", queues=ITEMS)
        async with retrying_client(self._urls, key.key) as limited:
            await limited.create(queue=ITEMS, payload={"item": name}, retry=RETRY)
            self.expected.items[name] = ("api_keys", "succeeded")
            self.expected.items[f"{name}-denied"] = ("api_keys", None)
            with suppress(PermissionDenied, OutcomeUnknown):  # the audit looks for the job
                await limited.create(queue=LIMITED, payload={"item": f"{name}-denied"})
        await self._client.revoke_api_key(name)

    async def _submit_and_search(self, number: int) -> None:
        """Every node must find a job by its argument, while it runs and moves to the archive."""
        numbers = range(number * BATCH, (number + 1) * BATCH)
        jobs = [numbered_jobs.job_of(one) for one in numbers]
        results = await with_refusals(self._client.create_many(jobs))
        known = self.expected.history
        finding = self.expected.finding("search")
        known |= {
            n: one.execution_id for n, one in zip(numbers, results, strict=True) if one.job_id
        }
        if not known:
            return
        # The newest job tests the search of memory, and an older one that of the archive.
        wanted = list(known)[-1 if number % 2 else len(known) // 2]

        async def find(name: str, node: Client) -> None:
            with suppress(TimeballError):  # it is down, or knows no leader
                found, history = await search(
                    node, queue=numbered_jobs.QUEUE, args={"number": wanted}
                )
                ids = {one.execution_id for one in found}
                finding.examined += 1
                # A node that still fetches missed history says so, and may then lack the job.
                if history == "complete" and ids != {known[wanted]}:
                    finding.violated(name, f"number={wanted} found {ids}, not {known[wanted]}")

        await asyncio.gather(*itertools.starmap(find, self._nodes.items()))
