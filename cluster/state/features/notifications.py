"""Putting and deleting notification rules, and creating their jobs (decision 0042).

No limit of the cluster or of a queue refuses such a job, because the limit may be what it reports.
Instead a rule has at most one notification and one test on their way.
"""

import re
from collections.abc import Callable

from msgspec.structs import replace

from timeball.cluster.state.apply import jobs
from timeball.cluster.state.apply.notification_counts import without_unwatched
from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.indexes.memory import RULES_PART
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema import bounds, feature_levels, notifications, operations
from timeball.cluster.state.schema.notifications import NotificationRule, RuleDefinition, Sent
from timeball.cluster.state.schema.results import Changed, ChangeStatus
from timeball.cluster.state.store import Store, is_idle


def is_valid_rule(store: Store, definition: RuleDefinition) -> bool:
    """Check what the state machine relies on."""
    job = definition.job
    options = definition.job.options
    return (
        re.fullmatch(r"[\w.-]{1,64}", definition.name, re.ASCII) is not None
        and definition.condition.kind in (*notifications.COUNTED, *notifications.OBSERVED)
        and options is not None
        # By this tag the job's end is recorded in its rule, and its death causes no notification.
        and notifications.NOTIFICATION_TAG in options.tags
        # Each notification must get a job of its own that runs at once, and is not skipped.
        and options.debounce is None
        and options.workflow is None
        and not (options.expires_ms or options.expires_after_ms)
        and not (job.idempotency_key or job.first_ms or job.delay_ms)
        and len(job.payload) <= notifications.MAX_ARGS_BYTES
        and jobs.is_valid_one_shot(store, job)
    )


def is_on_its_way(sent: Sent | None, find_job: Callable[[int], Job | None]) -> bool:
    """Whether the job of a notification has not ended."""
    job = None if sent is None else find_job(sent.job)
    return job is not None and not is_idle(job)


def put_rule(store: Store, operation: operations.PutNotificationRule) -> ChangeStatus:
    """Create or replace a rule. It keeps its state, unless it now watches something else."""
    definition = operation.definition
    rules = store.notification_rules
    if not is_valid_rule(store, definition):
        return ChangeStatus.INVALID
    old = rules.get(definition.name)
    if old is None and len(rules) >= notifications.MAX_RULES:
        return ChangeStatus.FULL
    if old is None and not _has_room_for_a_rule(store):
        return ChangeStatus.NO_MEMORY
    if old is None:
        rules[definition.name] = NotificationRule(definition, store.applied_index)
        return ChangeStatus.CREATED
    # An API key must not replace a rule that it may not see.
    if not old.definition.is_within(definition.scope):
        return ChangeStatus.TAKEN
    if old.definition == definition:
        return ChangeStatus.UNCHANGED
    before = old.definition.condition
    after = definition.condition
    has_new_filters = before != after and store.level >= feature_levels.REFILTERED_RULES
    if before.kind != after.kind or (has_new_filters and not before.overlaps(after)):
        _cancel(store, old.last)
        old = NotificationRule(definition, 0, test=old.test)
    elif old.definition.job != definition.job and is_on_its_way(old.last, store.jobs.get):
        old = _take_back(store, old)
    # The new revision makes `notify` refuse a text that the leader has written for the old rule.
    new = replace(old, definition=definition, revision=store.applied_index)
    rules[definition.name] = without_unwatched(store, new) if has_new_filters else new
    return ChangeStatus.CHANGED


def _has_room_for_a_rule(store: Store) -> bool:
    """Any budget has room for one, so that a cluster can report that it is full."""
    most = max(1, store.memory.limit // RULES_PART // notifications.RULE_BYTES)
    return store.level < feature_levels.BOUNDED_REGISTRIES or len(store.notification_rules) < most


def _take_back(store: Store, rule: NotificationRule) -> NotificationRule:
    """Cancel a notification to the previous receiver, so that the new one gets its content."""
    sent = rule.last
    incident = rule.incident
    assert sent is not None
    _cancel(store, sent)
    if incident is None or not sent.count:
        return replace(rule, last=None, incident=None)
    rest = replace(incident, total=incident.total - sent.count)
    return replace(
        rule,
        count=rule.count + sent.count,
        first_ms=incident.since_ms,
        incident=rest if rest.total > 0 else None,
        last=None,
    )


def delete_rule(store: Store, operation: operations.DeleteNotificationRule) -> ChangeStatus:
    """Delete a rule, and cancel its notifications that are on their way."""
    rule = store.notification_rules.get(operation.name)
    # A rule outside the API key's queues looks as if it did not exist.
    if rule is None or not rule.definition.is_within(operation.scope):
        return ChangeStatus.UNKNOWN
    del store.notification_rules[operation.name]
    _cancel(store, rule.last)
    _cancel(store, rule.test)
    return ChangeStatus.CHANGED


def notify(store: Store, operation: operations.Notify) -> bool:
    """Create a notification and mark its content as reported, or do neither."""
    rule = store.notification_rules.get(operation.name)
    if (
        rule is None
        or rule.revision != operation.revision
        # One at a time also keeps a rule's messages in order.
        or is_on_its_way(rule.last, store.jobs.get)
    ):
        return False
    if not 0 <= operation.count <= rule.count or len(operation.payload) > bounds.MAX_PAYLOAD_BYTES:
        return False
    if operation.incident is None and rule.count:  # an event came while the leader cleared it
        return False
    # Only what was reported is subtracted: more events may have come since the leader's read.
    reported = dict(enumerate(operation.example_counts))
    left = [
        replace(one, count=one.count - reported.get(n, 0)) for n, one in enumerate(rule.examples)
    ]
    last = rule.last
    # Without a payload, the leader only updates the incident.
    if operation.payload:
        last = _create(store, rule, operation.payload, operation.count)
    incident = operation.incident
    if incident is not None:
        incident = replace(incident, since_ms=min(incident.since_ms, store.log_time_ms))
    store.notification_rules[operation.name] = replace(
        rule,
        revision=store.applied_index,
        count=rule.count - operation.count,
        examples=tuple(one for one in left if one.count > 0),
        first_ms=rule.event_ms,
        incident=incident,
        last=last,
    )
    return True


def send_test(store: Store, operation: operations.SendTestNotification) -> Changed:
    """Create a test notification, in place of an earlier one that is still on its way."""
    rule = store.notification_rules.get(operation.name)
    if rule is None or not rule.definition.is_within(operation.scope):
        return Changed(ChangeStatus.UNKNOWN)
    if not 0 < len(operation.payload) <= bounds.MAX_PAYLOAD_BYTES:
        return Changed(ChangeStatus.INVALID)
    _cancel(store, rule.test)
    sent = _create(store, rule, operation.payload, 0)
    store.notification_rules[operation.name] = replace(rule, test=sent)
    return Changed(ChangeStatus.CREATED, sent.job, sent.nominal_ms)


def _rewind(store: Store, _from_ms: int) -> None:
    """Set the log times that are later than the present back to it."""
    now_ms = store.log_time_ms

    def rewound(sent: Sent | None) -> Sent | None:
        return sent and replace(sent, created_ms=min(sent.created_ms, now_ms))

    for name, rule in store.notification_rules.items():
        incident = rule.incident
        store.notification_rules[name] = replace(
            rule,
            first_ms=min(rule.first_ms, now_ms),
            event_ms=min(rule.event_ms, now_ms),
            incident=incident and replace(incident, since_ms=min(incident.since_ms, now_ms)),
            last=rewound(rule.last),
            test=rewound(rule.test),
        )


def _create(store: Store, rule: NotificationRule, payload: bytes, count: int) -> Sent:
    execution = jobs.create_accepted(store, replace(rule.definition.job, payload=payload))
    return Sent(execution.job.id, execution.nominal_ms, store.log_time_ms, count)


def _cancel(store: Store, sent: Sent | None) -> None:
    if sent is not None and is_on_its_way(sent, store.jobs.get):
        jobs.cancel_job(store, sent.job)


def _load(store: Store, rule: NotificationRule) -> str | None:
    name = rule.definition.name
    if name in store.notification_rules or not is_valid_rule(store, rule.definition):
        return f"notification rule {name!r} is invalid or appears twice"
    if rule.count < 0 or rule.revision > store.applied_index:
        return f"the state of notification rule {name!r} is invalid"
    if not 0 <= rule.event_ms <= bounds.MAX_TIME_MS:
        return "a time is out of range"
    store.notification_rules[name] = rule
    return None


FEATURE: Feature = Feature(
    rules={
        operations.PutNotificationRule: put_rule,
        operations.DeleteNotificationRule: delete_rule,
        operations.SendTestNotification: send_test,
        operations.Notify: notify,
    },
    sections=(
        Section(
            18,
            feature_levels.NOTIFICATIONS,
            NotificationRule,
            lambda store: [rule.stored() for rule in store.notification_rules.values()],
            _load,
        ),
    ),
    rewind=_rewind,
)
