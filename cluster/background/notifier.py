"""Decides, on the leader, when a rule notifies.

Each decision is a `Notify` that names the revision of the rule that it was made for. A repeat, or
the decision of a deposed leader, therefore changes nothing.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from timeball.cluster.background.conditions import ConditionObserver, Found
from timeball.cluster.background.notifications import Composer
from timeball.cluster.derived.failures import NOTIFICATIONS
from timeball.cluster.raft.errors import ConsensusError
from timeball.cluster.runtime.idle import IdlePacer
from timeball.cluster.services.node import Services
from timeball.cluster.state.features.notifications import is_on_its_way
from timeball.cluster.state.schema.notifications import (
    COUNTED,
    MAX_SUBJECTS,
    Incident,
    NotificationRule,
)
from timeball.cluster.state.schema.operations import Notify

_log = logging.getLogger(__name__)

TICK_S = 1.0
MAX_DOUBLINGS = 4
"""The pause between notifications doubles this often while a condition lasts."""
QUIET_GROUPS = 5
"""Events have cleared when there was none for this many times `group_ms`."""
_CHECKS_PER_TICK = 5_000
"""Observing many schedules is spread out, so that it takes about 1 % of the leader's time."""


class Notifier:
    """Runs while this node serves and there is a rule."""

    def __init__(self, services: Services, pacer: IdlePacer) -> None:
        self.wait_for_check: Callable[[], Awaitable[None]] = lambda: pacer.sleep(TICK_S)
        """A virtual cluster replaces it; see `dev.rule_checks`."""
        self._services = services
        self._task: asyncio.Task[None] | None = None
        self._observer: ConditionObserver | None = None

    def start(self) -> None:
        """Begin a leader term."""
        self.stop()
        self._observer = ConditionObserver(self._services, self._services.now_ms())
        if self._services.state.notification_rules:
            self.wake()

    def wake(self) -> None:
        """Start to check the rules, unless that is under way."""
        if self._observer is not None and self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._run(self._observer))

    def stop(self) -> None:
        """End the term."""
        if self._task is not None:
            self._task.cancel()
        self._task = self._observer = None

    async def _run(self, observer: ConditionObserver) -> None:
        ticks_to_skip = 0
        while self._services.state.notification_rules:
            await self.wait_for_check()
            try:
                await self._report_events()
                if ticks_to_skip:
                    ticks_to_skip -= 1
                else:
                    await self._report_observed(observer)
                    ticks_to_skip = observer.checks // _CHECKS_PER_TICK
            except ConsensusError as error:
                _log.warning("could not create a notification, retrying: %r", error)
            except Exception as error:  # noqa: BLE001 — a bug must not end all notifications
                self._services.views.failed(NOTIFICATIONS, error)
                # The old observer's memory may be inconsistent after the failure.
                observer = self._observer = ConditionObserver(
                    self._services, self._services.now_ms()
                )
        self._task = None

    def _rules(self, *, counted: bool) -> list[NotificationRule]:
        rules = self._services.state.notification_rules.values()
        return [one for one in rules if (one.definition.condition.kind in COUNTED) is counted]

    async def _report_events(self) -> None:
        for rule in self._rules(counted=True):
            await self._report(decide_events, rule)

    async def _report_observed(self, observer: ConditionObserver) -> None:
        rules = self._rules(counted=False)
        found = await observer.observe(rules)
        for rule in rules:
            # A rule that cannot be judged now is skipped: an empty result would clear its alarm.
            if (subjects := found.get(rule.definition.name)) is not None:
                await self._report(partial(decide_observed, found=subjects), rule)

    async def _report(
        self, decide: Callable[[Services, NotificationRule], Notify | None], rule: NotificationRule
    ) -> None:
        operation = None
        with self._services.views.guard(NOTIFICATIONS):  # one rule must not silence those after it
            operation = decide(self._services, rule)
        if operation is not None:
            await self._services.propose(operation).wait()


def _has_paused(services: Services, rule: NotificationRule, *, backs_off: bool) -> bool:
    """Whether the previous notification has been delivered, and is old enough."""
    if rule.last is None:
        return True
    messages = rule.incident.messages if backs_off and rule.incident else 1
    pause_ms = rule.definition.group_ms * 2 ** min(max(messages - 1, 0), MAX_DOUBLINGS)
    is_old = services.now_ms() - rule.last.created_ms >= pause_ms
    # No limit refuses a notification's job. One at a time bounds them, and keeps their order.
    return is_old and not is_on_its_way(rule.last, services.state.job)


def decide_events(services: Services, rule: NotificationRule) -> Notify | None:
    """Report a rule's new events, or that they have stopped; None if it is not time for either."""
    definition = rule.definition
    old = rule.incident
    now_ms = services.now_ms()
    is_quiet = now_ms - rule.event_ms >= QUIET_GROUPS * definition.group_ms
    if rule.count and _has_paused(services, rule, backs_off=not is_quiet):
        old = old or Incident(rule.first_ms, 0, 0)
        new = Incident(old.since_ms, old.total + rule.count, old.messages + 1)
        payload = Composer(services, rule).events(new)
        # Applying `Notify` subtracts these counts, so events that occur meanwhile are reported
        # next.
        counts = [e.count for e in rule.examples]
        return Notify(
            definition.name,
            rule.revision,
            incident=new,
            payload=payload,
            count=rule.count,
            example_counts=counts,
        )
    if old is not None and is_quiet and _has_paused(services, rule, backs_off=False):
        # After a single failure, "cleared" would suggest that the job has been repaired.
        is_news = definition.send_cleared and old.total > 1
        payload = Composer(services, rule).cleared(old) if is_news else b""
        return Notify(definition.name, rule.revision, None, payload)
    return None


def decide_observed(services: Services, rule: NotificationRule, found: Found) -> Notify | None:
    """Report that a rule's subjects have changed; None if they have not, or it is too early."""
    definition = rule.definition
    now_ms = services.now_ms()
    old = rule.incident or Incident(now_ms, 0, 0)
    subjects = tuple(sorted(found)[:MAX_SUBJECTS])
    if (len(found), subjects) == (old.total, old.subjects):
        return None
    if not _has_paused(services, rule, backs_off=bool(found)):
        return None
    composer = Composer(services, rule)
    if not found:
        payload = composer.cleared(old) if definition.send_cleared else b""
        return Notify(definition.name, rule.revision, None, payload)
    cleared = [name for name in old.subjects if name not in found]
    if not definition.send_cleared and len(found) + len(cleared) == old.total:  # none is new
        fewer = Incident(old.since_ms, len(found), old.messages, subjects)
        # An empty payload stores the incident, and creates no job.
        return Notify(definition.name, rule.revision, fewer, b"")
    new = Incident(old.since_ms, len(found), old.messages + 1, subjects)
    known = set(old.subjects)
    # A message shows only the first few examples, and the new ones are its news.
    new_first = [found[name] for name in sorted(subjects, key=known.__contains__)]
    payload = composer.subjects(new, new_first, cleared)
    return Notify(definition.name, rule.revision, new, payload)
