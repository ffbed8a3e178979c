"""Finds what the conditions that only a leader can judge apply to: schedules, queues and limits."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from timeball.client.messages import NotificationExample
from timeball.cluster.api.endpoints.cluster import memory_warning
from timeball.cluster.api.endpoints.queues import queue_details
from timeball.cluster.api.notifications.content import has_sensitive
from timeball.cluster.api.services import Services
from timeball.cluster.api.views.waiting import wait_reason
from timeball.cluster.log_time import format_duration
from timeball.cluster.schedule_health import UNHEALTHY
from timeball.cluster.state.apply.notifications.counting import schedule_name, watches
from timeball.cluster.state.indexes.memory import WARNING_PCT
from timeball.cluster.state.indexes.recurring_jobs import listing_key
from timeball.cluster.state.model.records import ExecutionState, Job
from timeball.cluster.state.schema import notifications
from timeball.cluster.state.schema.notifications import NotificationRule, matches

Found = dict[str, NotificationExample]
"""The subjects of a condition, by name."""

WORKERS_KNOWN_MS = 30_000
"""After this time a new leader has heard from every live worker, and has loaded the due jobs."""
CONFIRM_MS = 60_000
"""How long a schedule must be unhealthy, so that a run that succeeds on a retry raises nothing."""
NEAR_PCT = 75
"""Of `max_pending` or a quota. One queue alone is refused from 90 % of `max_pending`."""
_HYSTERESIS_PCT = 5
_CHECKS_PER_TURN = 500


class Observer:
    """Observes for one leader term."""

    def __init__(self, services: Services, started_ms: int) -> None:
        """`started_ms` is when this node began to serve."""
        self._services = services
        self._started_ms = started_ms
        self._unhealthy_since: dict[int, int] = {}
        self.checks = 0
        """The work of the latest `observe`."""

    async def observe(self, rules: Sequence[NotificationRule]) -> dict[str, Found]:
        """Return the subjects of each rule that can be judged now."""
        self.checks = 0
        by_kind: dict[str, list[NotificationRule]] = {kind: [] for kind in notifications.OBSERVED}
        for rule in rules:
            by_kind[rule.definition.condition.kind].append(rule)
        found: dict[str, Found] = {}
        if self._services.now_ms() - self._started_ms >= WORKERS_KNOWN_MS:
            found |= await self._schedules(by_kind[notifications.SCHEDULE_OVERDUE])
            found |= await self._queues(by_kind[notifications.QUEUE_STUCK])
        if of_limits := by_kind[notifications.CLUSTER_NEAR_LIMIT]:
            found |= await self._limits(of_limits)
        return found

    async def _count(self, checks: int) -> None:
        before, self.checks = self.checks, self.checks + checks
        if before // _CHECKS_PER_TURN != self.checks // _CHECKS_PER_TURN:
            await asyncio.sleep(0)

    async def _schedules(self, rules: Sequence[NotificationRule]) -> dict[str, Found]:
        found: dict[str, Found] = {rule.definition.name: {} for rule in rules}
        unhealthy_since: dict[int, int] = {}
        key = ""
        while rules and (jobs := self._services.state.recurring.after(key, 100)):
            key = listing_key(jobs[-1])
            for job in jobs:
                for rule, example in self._overdue(job, rules, unhealthy_since):
                    found[rule.definition.name][example.name] = example
                await self._count(4 + len(rules))
        self._unhealthy_since = unhealthy_since
        return found

    def _overdue(
        self, job: Job, rules: Sequence[NotificationRule], unhealthy_since: dict[int, int]
    ) -> Iterator[tuple[NotificationRule, NotificationExample]]:
        """A healthy schedule may simply run rarely, so only a rule that names it reports it."""
        recurrence, now_ms = job.recurrence, self._services.now_ms()
        assert recurrence is not None
        age_ms = now_ms - (recurrence.succeeded_ms or job.created_ms)
        rules = [one for one in rules if age_ms >= one.definition.condition.for_ms]
        rules = [one for one in rules if watches(one.definition, job)]
        if recurrence.ended or not rules:
            return
        status, cause, succeeded_ms = self._services.schedule_health(job)
        if status in UNHEALTHY:
            unhealthy_since[job.id] = self._unhealthy_since.get(job.id, now_ms)
        age_ms, name = now_ms - (succeeded_ms or job.created_ms), schedule_name(job) or str(job.id)
        if status == "failing" and has_sensitive(job.payload):
            cause = cause.partition(": ")[0]
        text = f"No success for {format_duration(age_ms)}. {cause}".strip()
        for rule in rules:
            condition = rule.definition.condition
            unhealthy_ms = now_ms - unhealthy_since.get(job.id, now_ms)
            is_certain = name in condition.schedules or _is_reported(rule, name)
            is_certain |= status in UNHEALTHY and _has_unnamed_subjects(rule)
            is_confirmed = is_certain or unhealthy_ms >= min(condition.for_ms, CONFIRM_MS)
            if status != "paused" and age_ms >= condition.for_ms and is_confirmed:
                queue, task = job.queue, job.options.task
                yield rule, NotificationExample(
                    name=name, id=str(job.id), queue=queue, task=task, message=text
                )  # fmt: skip

    async def _queues(self, rules: Sequence[NotificationRule]) -> dict[str, Found]:
        found: dict[str, Found] = {rule.definition.name: {} for rule in rules}
        services, after, own = self._services, "", self._waiting_notifications()
        while rules and (names := services.state.queue_names.after(after, 100)):
            after = names[-1]
            for name in names:
                oldest_ms = services.dispatcher.oldest_due_ms(name)
                cause = "" if oldest_ms is None else self._why_stuck(name, own[name])
                waited_ms = services.now_ms() - (oldest_ms or 0)
                for definition in [rule.definition for rule in rules if cause]:
                    condition = definition.condition
                    is_watched = matches(condition.queues, (name,)) and definition.sees((name,))
                    if is_watched and waited_ms >= condition.for_ms:
                        text = f"{cause}, the oldest for {format_duration(waited_ms)}"
                        example = NotificationExample(name=name, queue=name, message=text)
                        found[definition.name][name] = example
                await self._count(1 if oldest_ms is None else 20 + len(rules))
        return found

    def _why_stuck(self, name: str, own: Counter[str]) -> str:
        """Judge a queue without its `own` notifications; "" if it is not stuck."""
        services, queue = self._services, queue_details(self._services, name)
        unserved = dict(Counter(queue.waiting_for_worker or {}) - own)
        ready = max((queue.ready or 0) - own.total(), 0)
        queue = replace(queue, ready=ready, waiting_for_worker=unserved)
        reason = wait_reason(queue, services.now_ms())
        if reason is None or not reason.stuck:
            return ""
        if not unserved and services.dispatcher.workers().has_worker(name):
            return ""  # it is between two claims
        return f"{reason.text}. {ready:,} due"

    def _waiting_notifications(self) -> defaultdict[str, Counter[str]]:
        """Count the due notifications by queue and task."""
        counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
        state, now_ms = self._services.state, self._services.now_ms()
        for rule in state.notification_rules.values():
            for sent in (rule.last, rule.test):
                run = None if sent is None else state.execution(sent.job, sent.nominal_ms)
                if run and run.state is ExecutionState.SCHEDULED and run.due_ms <= now_ms:
                    counts[run.job.queue][run.job.options.task] += 1
        return counts

    async def _limits(self, rules: Sequence[NotificationRule]) -> dict[str, Found]:
        """A reported limit clears only well below its threshold, so that it does not flap."""
        state, memory = self._services.state, self._services.state.memory
        used_pct = memory.used * 100 // memory.limit
        text = memory_warning(memory) or f"the state takes {used_pct} % of its memory budget"
        usages = [
            ("memory", used_pct - WARNING_PCT, text),
            _usage("max_pending", state.backlog, state.settings.max_pending),
        ]
        for name, configured in list(state.configured.items()):
            used, quota = memory.of_queue(name, state.queues.get(name)), configured.settings
            if quota.max_pending:
                usages.append(_usage(f"max_pending of {name}", used.jobs, quota.max_pending))
            if quota.max_bytes:
                usages.append(_usage(f"max_bytes of {name}", used.size, quota.max_bytes))
            await self._count(1)
        near = [usage for usage in usages if usage[1] >= -_HYSTERESIS_PCT]
        return {
            rule.definition.name: {
                name: NotificationExample(name=name, message=text)
                for name, excess_pct, text in near
                if excess_pct >= 0 or _is_reported(rule, name)
            }
            for rule in rules
        }


def _usage(name: str, used: int, limit: int) -> tuple[str, int, str]:
    """Return a limit's name, the percentage by which it exceeds the threshold, and a text."""
    used_pct = used * 100 // max(limit, 1)
    return name, used_pct - NEAR_PCT, f"{used:,} of {limit:,} are used; at the limit, jobs get 429"


def _is_reported(rule: NotificationRule, name: str) -> bool:
    return rule.incident is not None and name in rule.incident.subjects


def _has_unnamed_subjects(rule: NotificationRule) -> bool:
    """Only the first subjects are stored, so any other may have been reported too."""
    return rule.incident is not None and rule.incident.total > len(rule.incident.subjects)
