"""Finds what the conditions that only a leader can judge apply to: schedules, queues and nodes.

A notification rule has a condition, such as "a queue is stuck". Its *subjects* are what the
condition holds for now. A subject that appears raises an alarm, and one that vanishes clears it.
So a rule that cannot be judged is left out of the result, which is not the same as no subjects.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress

from timeball.client.messages import NotificationExample
from timeball.cluster.background.notifications import has_sensitive, rewritten_name
from timeball.cluster.health import done_by
from timeball.cluster.health.diagnosis import Delay
from timeball.cluster.health.schedule_health import UNHEALTHY
from timeball.cluster.health.wait_causes import NOTICEABLE_MS, STUCK_CAUSES
from timeball.cluster.health.waiting_runs import NEAR_PCT, filling_memory
from timeball.cluster.maintenance.log_time import format_duration
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.explain import local_time
from timeball.cluster.schedule.zones import zone
from timeball.cluster.services.node import Services
from timeball.cluster.services.queues import memory_warning
from timeball.cluster.services.wait_reasons import extent_and_remedy
from timeball.cluster.state.apply.notification_counts import schedule_name, watches
from timeball.cluster.state.indexes.listings import listing_key
from timeball.cluster.state.indexes.memory import WARNING_PCT
from timeball.cluster.state.model.records import ExecutionState, Job
from timeball.cluster.state.model.task_schedules import FAILURE
from timeball.cluster.state.schema import notifications
from timeball.cluster.state.schema.definitions import Cron
from timeball.cluster.state.schema.notifications import NotificationRule, matches

Found = dict[str, NotificationExample]
"""The subjects of a condition, by name."""

_LastTimes = dict[tuple[int, int, int], int | None]
"""The last time of a schedule before a deadline, by job, version and deadline. Each is a search."""

WORKERS_KNOWN_MS = 30_000
"""After this time a new leader has heard from every live worker, and has loaded the due jobs."""
CONFIRM_MS = 60_000
"""How long a schedule must be unhealthy, so that a run that succeeds on a retry raises nothing."""
MAX_MISSING_MS = 3_600_000
"""How long a schedule that a rule names may be absent, as until the deploy that declares it."""
DISK_MARGIN = 3
"""A multiple of `min_free_mib`. At 2, the archive begins to delete history to free space."""
_HYSTERESIS_PCT = 5
_CHECKS_PER_YIELD = 500


class ConditionObserver:
    """Observes for one leader term."""

    def __init__(self, services: Services, started_ms: int) -> None:
        """`started_ms` is when this node began to serve."""
        self._services = services
        self._started_ms = started_ms
        self._paused_ms = 0
        """When it last found the cluster paused."""
        self._unhealthy_since: dict[int, int] = {}
        self._missing_since: dict[tuple[str, str], int] = {}
        """By the names of a rule and of a schedule that it does not find."""
        self._deadlines: dict[Cron, int] = {}
        """For one check, the latest of each series of deadlines."""
        self._last_times: _LastTimes = {}
        self._faulty_since: dict[str, int] = {}
        """By queue, the last check before it had a fault that `_is_immediate`."""
        self._queues_checked_ms = 0
        self.checks = 0
        """The work of the latest `observe`."""

    async def observe(self, rules: Sequence[NotificationRule]) -> dict[str, Found]:
        """Return the subjects of each rule that can be judged now."""
        self.checks = 0
        by_kind: dict[str, list[NotificationRule]] = {kind: [] for kind in notifications.OBSERVED}
        for rule in rules:
            by_kind[rule.definition.condition.kind].append(rule)
        found: dict[str, Found] = {}
        now_ms = self._services.now_ms()
        if now_ms - self._started_ms >= WORKERS_KNOWN_MS:
            found |= await self._schedules(by_kind[notifications.SCHEDULE_OVERDUE])
            found |= await self._queues(by_kind[notifications.QUEUE_STUCK])
        if self._services.state.cluster_paused_ms:
            self._paused_ms = now_ms
        if now_ms - self._paused_ms < CONFIRM_MS:
            # Maintenance neither raises nor clears an alarm, until the jobs have had time to run.
            found.clear()
        # Memory, disks and nodes are judged even by a new leader, and during a pause.
        if of_limits := by_kind[notifications.CLUSTER_NEAR_LIMIT]:
            found |= await self._limits(of_limits)
        return found

    async def _count(self, checks: int) -> None:
        """Add to the work done, and regularly let the loop fire jobs and serve requests."""
        before = self.checks
        self.checks += checks
        if before // _CHECKS_PER_YIELD != self.checks // _CHECKS_PER_YIELD:
            await asyncio.sleep(0)

    async def _schedules(self, rules: Sequence[NotificationRule]) -> dict[str, Found]:
        found: dict[str, Found] = {rule.definition.name: {} for rule in rules}
        unhealthy_since: dict[int, int] = {}
        last_times: _LastTimes = {}
        self._deadlines = {}
        by_age = [rule for rule in rules if not rule.definition.by]
        by_time = [rule for rule in rules if rule.definition.by]
        key = ""
        while rules and (jobs := self._services.state.recurring.after(key, 100)):
            key = listing_key(jobs[-1])
            for job in jobs:
                for rule, example in self._overdue(job, by_age, unhealthy_since):
                    found[rule.definition.name][example.name] = example
                for rule in by_time:
                    # A timetable that raises is parked, which the attention list shows.
                    with suppress(TimetableError):
                        if late := self._not_done(job, rule, last_times):
                            found[rule.definition.name][late.name] = late
                await self._count(4 + len(by_age) + 4 * len(by_time))
        self._unhealthy_since = unhealthy_since
        self._last_times = last_times
        for rule, example in self._missing(rules):
            found[rule.definition.name][example.name] = example
        return found

    def _missing(
        self, rules: Sequence[NotificationRule]
    ) -> Iterator[tuple[NotificationRule, NotificationExample]]:
        """Find the named schedules that do not exist. Their rules would otherwise be silent."""
        now_ms = self._services.now_ms()
        missing_since = self._missing_since
        self._missing_since = {}
        for rule in rules:
            definition = rule.definition
            for name in definition.condition.schedules:
                job = self._services.state.named(name)
                if name.endswith("*") or (job and watches(definition, job, job.options)):
                    continue
                key = (definition.name, name)
                self._missing_since[key] = missing_since.get(key, now_ms)
                missing_ms = now_ms - self._missing_since[key]
                patience_ms = min(definition.condition.for_ms or MAX_MISSING_MS, MAX_MISSING_MS)
                if missing_ms >= patience_ms or _is_reported(rule, name):
                    message = (
                        "No schedule has this name and passes the rule's filters. Compare the "
                        "rule with `timeball schedule list`, and correct or delete it."
                    )
                    yield rule, NotificationExample(name=name, message=message)

    def _overdue(
        self, job: Job, rules: Sequence[NotificationRule], unhealthy_since: dict[int, int]
    ) -> Iterator[tuple[NotificationRule, NotificationExample]]:
        """Only a rule that names a schedule reports a healthy or a stopped one.

        The first may simply run rarely, and the second may have been removed on purpose.
        """
        recurrence = job.recurrence
        now_ms = self._services.now_ms()
        assert recurrence is not None
        age_ms = now_ms - (recurrence.succeeded_ms or job.created_ms)
        rules = [one for one in rules if age_ms >= one.definition.condition.for_ms]
        rules = [one for one in rules if watches(one.definition, job, job.options)]
        if recurrence.ended or not rules:
            return
        status, cause, succeeded_ms, _ = self._services.schedule_health(job)
        if status in UNHEALTHY:
            unhealthy_since[job.id] = self._unhealthy_since.get(job.id, now_ms)
        age_ms = now_ms - (succeeded_ms or job.created_ms)
        name = schedule_name(job) or str(job.id)
        text = f"No success for {format_duration(age_ms)}."
        for rule in rules:
            condition = rule.definition.condition
            unhealthy_ms = now_ms - unhealthy_since.get(job.id, now_ms)
            # A new leader does not know since when it is unhealthy, and must not clear an alarm.
            is_certain = name in condition.schedules or _is_reported(rule, name)
            if status in UNHEALTHY and _has_unnamed_subjects(rule):
                is_certain = True
            is_confirmed = is_certain or unhealthy_ms >= min(condition.for_ms, CONFIRM_MS)
            is_silent = status == "paused"
            if recurrence.stopped and name in condition.schedules:
                is_silent = bool(recurrence.paused_ms) and recurrence.pause_reason != FAILURE
            if not is_silent and age_ms >= condition.for_ms and is_confirmed:
                yield rule, self._schedule_example(job, text, status, cause)

    def _not_done(
        self, job: Job, rule: NotificationRule, last_times: _LastTimes
    ) -> NotificationExample | None:
        """Judge a schedule for a rule with `by`. A stopped one counts only if the rule names it."""
        definition = rule.definition
        recurrence = job.recurrence
        assert recurrence is not None
        name = schedule_name(job) or str(job.id)
        if recurrence.stopped and name not in definition.condition.schedules:
            return None
        if recurrence.ended or not watches(definition, job, job.options):
            return None
        now_ms = self._services.now_ms()
        deadlines = done_by.daily(definition.by, job)
        if deadlines not in self._deadlines:
            self._deadlines[deadlines] = done_by.latest_deadline(deadlines, now_ms)
        key = (job.id, job.version, self._deadlines[deadlines])
        if key not in self._last_times:
            self._last_times[key] = done_by.last_time_before(job, self._deadlines[deadlines])
        time_ms = last_times[key] = self._last_times[key]
        if time_ms is None:
            return None
        is_undone = done_by.is_undone(job, time_ms, now_ms)
        if not (_is_reported(rule, name) if is_undone is None else is_undone):
            return None
        local = local_time(time_ms, zone(deadlines.time_zone))
        text = f"Its run for {local} has not succeeded by {definition.by}."
        status, cause, _, _ = self._services.schedule_health(job)
        return self._schedule_example(job, text, status, cause)

    def _schedule_example(
        self, job: Job, text: str, status: str, cause: str
    ) -> NotificationExample:
        if status == "failing" and has_sensitive(self._services.state, job.queue, job.payload):
            # The rest is the error's message, which may quote a sensitive argument.
            cause = cause.partition(": ")[0]
        return NotificationExample(
            name=schedule_name(job) or str(job.id),
            id=str(job.id),
            queue=job.queue,
            task=job.options.task,
            message=f"{text} {cause}".strip(),
            given_name=rewritten_name(job),
        )

    async def _queues(self, rules: Sequence[NotificationRule]) -> dict[str, Found]:
        """Jobs may be older than their fault, as when the only worker of a backlog restarts."""
        now_ms = self._services.now_ms()
        checked_ms = self._queues_checked_ms
        faulty_since = self._faulty_since
        self._faulty_since = {}
        self._queues_checked_ms = 0
        if not rules or (diagnosis := self._services.diagnosis()) is None:
            return {}
        self._queues_checked_ms = now_ms
        found: dict[str, Found] = {rule.definition.name: {} for rule in rules}
        # The diagnosis ignores these, or a notification that waits would itself cause an alarm.
        own = self._waiting_notifications()
        for name in [*self._services.state.queue_names, *diagnosis.queues_without_jobs()]:
            before = diagnosis.examined
            delays = diagnosis.of_queue(name, own.get(name))
            since_ms = faulty_since.get(name, checked_ms)
            if any(map(_is_immediate, delays)):
                self._faulty_since[name] = since_ms
            if delays:
                faulty_ms = now_ms - since_ms + NOTICEABLE_MS
                for rule in rules:
                    if text := _why_stuck(rule, name, delays, faulty_ms):
                        example = NotificationExample(name=name, queue=name, message=text)
                        found[rule.definition.name][name] = example
            await self._count(1 + 5 * (diagnosis.examined - before) + len(delays) * len(rules))
        return found

    def _waiting_notifications(self) -> defaultdict[str, Counter[str]]:
        """Count the due notifications by queue and task."""
        counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
        state = self._services.state
        now_ms = self._services.now_ms()
        for rule in state.notification_rules.values():
            for sent in (rule.last, rule.test):
                run = None if sent is None else state.execution(sent.job, sent.nominal_ms)
                if run and run.state is ExecutionState.SCHEDULED and run.due_ms <= now_ms:
                    counts[run.job.queue][run.job.options.task] += 1
        return counts

    async def _limits(self, rules: Sequence[NotificationRule]) -> dict[str, Found]:
        """A reported limit clears only well below its threshold, so that it does not flap."""
        state = self._services.state
        memory = self._services.state.memory
        used_pct = memory.used * 100 // memory.limit
        warning = memory_warning(memory, filling_memory(state))
        text = warning or f"the state takes {used_pct} % of its memory budget"
        usages = [
            ("memory", used_pct - WARNING_PCT, text),
            _usage("max_pending", state.backlog, state.settings.max_pending),
            *self._disk(),
            *self._problems(),
        ]
        for name, configured in list(state.configured.items()):
            used = memory.of_queue(name, state.queues.get(name))
            quota = configured.settings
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

    def _disk(self) -> Iterator[tuple[str, int, str]]:
        """Warn early: at `min_free_mib` this node stops leading, and so cannot notify."""
        services = self._services
        min_mib = self._services.settings.process.min_free_mib
        if services.replica.free_bytes:  # 0 if it has not been measured
            name = services.me.name
            free_mib = services.replica.free_bytes >> 20
            text = f"node {name} has {free_mib:,} MiB free; below {min_mib:,} it stops leading"
            yield "the leader's disk", 100 - free_mib * 100 // (DISK_MARGIN * min_mib), text

    def _problems(self) -> Iterator[tuple[str, int, str]]:
        """A problem that becomes critical gets another name, so that it notifies again."""
        for problem in self._services.member_list.health.problems():
            name = f"{problem.kind.replace('_', ' ')} of node {problem.node} ({problem.severity})"
            yield name, 0, f"node {problem.node}: {problem.text}"
        for expiry in self._services.expiries():
            if expiry.needs_action:
                yield f"{expiry.title} ({expiry.severity})", 0, expiry.text


def _is_immediate(delay: Delay) -> bool:
    """Whether it is a fault that shows as soon as it begins."""
    return delay.cause in STUCK_CAUSES and delay.cause.stuck_after_ms == NOTICEABLE_MS


def _why_stuck(rule: NotificationRule, queue: str, delays: list[Delay], faulty_ms: int) -> str:
    """Describe the most serious delay that a rule reports; "" if there is none."""
    definition = rule.definition
    if not (matches(definition.condition.queues, (queue,)) and definition.sees((queue,))):
        return ""
    for delay in delays:
        is_fault = delay.cause in STUCK_CAUSES and not delay.cause.is_intended
        lasted_ms = min(delay.waited_ms, faulty_ms) if _is_immediate(delay) else delay.waited_ms
        # A new leader times some faults from the start of its term, which must not clear them.
        is_long = lasted_ms >= definition.condition.for_ms or _is_reported(rule, queue)
        if is_long and (is_fault or delay.is_stuck):
            # The rule of an API key that is limited to some queues must not reveal limits' names.
            return f"{delay.describe(lambda _: not definition.scope)}. {extent_and_remedy(delay)}"
    return ""


def _usage(name: str, used: int, limit: int) -> tuple[str, int, str]:
    """Return a limit's name, the percentage by which it exceeds the threshold, and a text."""
    used_pct = used * 100 // max(limit, 1)
    return name, used_pct - NEAR_PCT, f"{used:,} of {limit:,} are used; at the limit, jobs get 429"


def _is_reported(rule: NotificationRule, name: str) -> bool:
    return rule.incident is not None and name in rule.incident.subjects


def _has_unnamed_subjects(rule: NotificationRule) -> bool:
    """Only the first subjects are stored, so any other may have been reported too."""
    return rule.incident is not None and rule.incident.total > len(rule.incident.subjects)
