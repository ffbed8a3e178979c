"""Queue settings: changing them, and enforcing them when a lease is granted.

Every limit is checked against counts that all nodes derive from the log, so it holds across a
leader change. The leader also predicts the limits (see `dispatch.claims.queue_limits`), to avoid
proposing claims that would be refused.

A rate limit counts starts: every lease except a resumption. See `limit_usage` for the leases that
give theirs back.
"""

# Compiled with mypyc.

from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.indexes.key_holders import key_right
from timeball.cluster.state.model.counts import ConfiguredQueue
from timeball.cluster.state.model.rate_meter import RateMeter
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.schema import bounds, feature_levels
from timeball.cluster.state.schema.declarations import QueueDeclaration
from timeball.cluster.state.schema.operations import ConfigureQueue
from timeball.cluster.state.schema.results import ChangeStatus, QueueConfigured
from timeball.cluster.state.schema.settings import (
    DEFAULT_QUEUE_SETTINGS,
    DRAINING,
    LIMITS,
    PAUSED,
    QueueChange,
    QueueSettings,
)
from timeball.cluster.state.schema.validation import is_valid_queue
from timeball.cluster.state.store import Store

_DELIVERY_LIMITS: Final = ("max_concurrency", "max_concurrency_per_key", "rate_limit")


def configure_queue(store: Store, operation: ConfigureQueue) -> QueueConfigured:
    """Apply a partial change to a queue's settings. Default settings are not stored."""
    name = operation.queue
    known = store.configured.get(name)
    version = 0 if known is None else known.version
    before = DEFAULT_QUEUE_SETTINGS if known is None else known.settings
    if operation.version not in (-1, version):  # -1 accepts any version
        return QueueConfigured(ChangeStatus.OTHER_VERSION, version, before)
    declared = store.declarations.queues.get(name)
    if operation.reset:
        before = _cleared(before, DEFAULT_QUEUE_SETTINGS if declared is None else declared.limits)
    result = replace_settings(store, name, _changed(before, operation.change))
    is_applied = result.status in (ChangeStatus.CHANGED, ChangeStatus.UNCHANGED)
    if is_applied and operation.change.archive_keep_ms > 0:
        # The limit has now been set in the knowledge that it also deletes dead letters.
        store.configured[name].keeps_failures = False  # see `keep_failures`
    if is_applied and declared is not None and store.level >= feature_levels.LASTING_OVERRIDES:
        overrides = _overrides(declared, operation, result.settings)
        store.declarations.queues[name] = replace(declared, overrides=overrides)
    return result


def _cleared(settings: QueueSettings, declared: QueueSettings) -> QueueSettings:
    """Return the settings after a reset, which goes back to what code declares.

    Quotas and archive limits that no code declares stay: their defaults might delete history.
    """
    for name in LIMITS:
        if getattr(declared, name) or name in _DELIVERY_LIMITS:
            settings = replace(settings, **{name: getattr(declared, name)})
    return settings


def _overrides(
    declared: QueueDeclaration, operation: ConfigureQueue, settings: QueueSettings
) -> tuple[str, ...]:
    """Return the limits that an operator has set, which no later declaration lifts.

    Removing a limit that no code declares overrides nothing.
    """
    kept = () if operation.reset else declared.overrides
    return tuple(
        [
            name
            for name in LIMITS
            if name in kept or getattr(operation.change, name) not in (-1, None)
            if getattr(settings, name) or getattr(declared.limits, name)
        ]
    )


def replace_settings(store: Store, name: str, settings: QueueSettings) -> QueueConfigured:
    """Give a queue other settings, unless they are invalid or too many queues have any."""
    known = store.configured.get(name)
    version = 0 if known is None else known.version
    before = DEFAULT_QUEUE_SETTINGS if known is None else known.settings
    if settings == before:
        return QueueConfigured(ChangeStatus.UNCHANGED, version, before)
    if not is_valid_queue(name, settings):
        return QueueConfigured(ChangeStatus.INVALID, version, before)
    if known is None and len(store.configured) >= bounds.max_configured_queues(store.level):
        return QueueConfigured(ChangeStatus.FULL, version, before)
    store.counters.configured += 1
    # The leader reloads the limits of these queues, and the entry checks them for new deadlocks.
    store.reconfigured.append(name)
    # The count is for the memory budget, and lets reports skip rate limits if there is no window.
    if known is not None and known.has_window:
        store.start_windows -= 1
    if settings == DEFAULT_QUEUE_SETTINGS:
        del store.configured[name]
        store.configured_names.remove(name)
        return QueueConfigured(ChangeStatus.CHANGED, 0, settings)
    # Versions come from one counter, so none returns after a queue's settings were removed.
    version = store.counters.configured
    configured = ConfiguredQueue(settings, version)
    if known is not None and settings.archive_keep_ms == before.archive_keep_ms:
        configured.keeps_failures = known.keeps_failures
    if settings.state == PAUSED and store.level >= feature_levels.PAUSE_TIMES:
        paused_before_ms = 0 if known is None else known.paused_ms
        configured.paused_ms = paused_before_ms or store.log_time_ms
    rate = settings.rate_limit
    if rate is not None:
        # The recent starts are carried over, or each change of the settings would allow a burst.
        meter = None if known is None else known.meter
        now_ms = store.log_time_ms
        configured.meter = RateMeter(rate) if meter is None else meter.carried_over(rate, now_ms)
        if configured.has_window:
            store.start_windows += 1
    if known is None:
        store.configured_names.add(name)
    store.configured[name] = configured
    return QueueConfigured(ChangeStatus.CHANGED, version, settings)


def keep_failures(store: Store) -> None:
    """Let the age limits from below `COMPACTION` spare dead letters, until they are set again."""
    for configured in store.configured.values():
        configured.keeps_failures = configured.settings.archive_keep_ms > 0


def drop_default_bursts(store: Store) -> None:
    """Turn the rate limits of levels below `RATE_WINDOWS` that had no burst into windows.

    Those levels stored `executions` as the default burst.
    """
    # A stored burst that equals the default cannot be told from one that a user has chosen.
    for name, configured in list(store.configured.items()):
        replace_settings(store, name, _without_default_burst(configured.settings))
    declared = store.declarations.queues
    for name, one in declared.items():
        superseded = tuple(_without_default_burst(each) for each in one.superseded)
        current = _without_default_burst(one.limits)
        declared[name] = replace(one, limits=current, superseded=superseded)


def _without_default_burst(settings: QueueSettings) -> QueueSettings:
    rate = settings.rate_limit
    if rate is None or rate.burst != rate.executions:
        return settings
    return replace(settings, rate_limit=replace(rate, burst=0))


def _changed(before: QueueSettings, change: QueueChange) -> QueueSettings:
    rate = before.rate_limit
    if change.rate_limit is not None:  # a rate of no executions removes the limit
        rate = change.rate_limit if change.rate_limit.executions else None
    return QueueSettings(
        state=change.state or before.state,
        max_concurrency=_given_or(change.max_concurrency, before.max_concurrency),
        max_concurrency_per_key=_given_or(
            change.max_concurrency_per_key, before.max_concurrency_per_key
        ),
        rate_limit=rate,
        archive_keep_ms=_given_or(change.archive_keep_ms, before.archive_keep_ms),
        archive_max_bytes=_given_or(change.archive_max_bytes, before.archive_max_bytes),
        max_pending=_given_or(change.max_pending, before.max_pending),
        max_bytes=_given_or(change.max_bytes, before.max_bytes),
    )


def _given_or(given: int, before: int) -> int:
    """A change leaves a setting alone with -1, because 0 is a value: it restores the default."""
    return before if given == -1 else given


def is_draining(store: Store, queue: str) -> bool:
    """Return whether a queue rejects new jobs."""
    configured = store.configured.get(queue)
    return configured is not None and configured.settings.state == DRAINING


def has_limited_key(store: Store, job: Job) -> bool:
    """Return whether a job has a concurrency key that its queue limits."""
    return job.options.concurrency_key != "" and store.key_limit(job.queue) > 0


def is_resumption(execution: Execution) -> bool:
    """Return whether the next or current lease goes on with an attempt that has already started."""
    return execution.table is not None and execution.table.continues


def admit(store: Store, execution: Execution, claimed_ms: int) -> bool:
    """Return whether the queue's settings allow this lease now. If so, charge the rate limit."""
    job = execution.job
    if has_limited_key(store, job) and not _key_has_room(store, execution):
        return False
    configured = store.configured.get(job.queue)
    if configured is None:
        return True
    settings = configured.settings
    counts = store.queues[job.queue]
    if settings.state == PAUSED:
        return False
    # The runs of scheduled workflows are leased too, but must not take places from their steps.
    if settings.max_concurrency and counts.leased_to_workers >= settings.max_concurrency:
        return False
    meter = charged_meter(store, execution)
    if meter is not None:  # the rate comes last, so that a refused lease is not charged
        if not meter.capacity(store.log_time_ms):
            return False
        meter.add(store.log_time_ms, claimed_ms, 1)
    return True


def _key_has_room(store: Store, execution: Execution) -> bool:
    queue = execution.job.queue
    key = execution.job.options.concurrency_key
    leased = store.queues[queue].leased_by_key.get(key, 0)
    # Waiting jobs with `hold_key` count against the key too, except for their own descendants.
    right = key_right(execution, store.level)
    return store.durable.keys.capacity(queue, key, right, store.key_limit(queue), leased) > 0


def charged_meter(store: Store, execution: Execution) -> RateMeter | None:
    """Return the meter of the queue's rate limit, if the next or current lease counts in it."""
    configured = store.configured.get(execution.job.queue)
    return None if configured is None or is_resumption(execution) else configured.meter
