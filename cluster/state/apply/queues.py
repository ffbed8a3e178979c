"""Queue settings: changing them, and enforcing them when a lease is granted.

Every limit is checked against counts that all nodes derive from the log, so it holds across a
leader change. The leader also predicts the limits (see `dispatch.claims.queue_limits`), to avoid
proposing claims that would be refused.

A rate limit is a token bucket, stored as a meter (ITU-T I.371, the continuous-state leaky bucket).
Each lease adds `per_ms` to the charge, each millisecond of log time subtracts `executions`, and a
lease is allowed while the charge stays within `burst` leases. All arithmetic is in integers, so no
rounding error accumulates. A lease that is released unused stays charged.
"""

# Compiled with mypyc.

from __future__ import annotations

from timeball.cluster.state.indexes.key_holders import key_right
from timeball.cluster.state.model.counts import ConfiguredQueue
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.schema import limits
from timeball.cluster.state.schema.operations import (
    ConfigureQueue,
)
from timeball.cluster.state.schema.results import ChangeStatus, QueueConfigured
from timeball.cluster.state.schema.settings import (
    DEFAULT_QUEUE_SETTINGS,
    DRAINING,
    PAUSED,
    QueueChange,
    QueueSettings,
    RateLimit,
)
from timeball.cluster.state.schema.validation import is_valid_queue
from timeball.cluster.state.store import Store


def configure_queue(store: Store, operation: ConfigureQueue) -> QueueConfigured:
    """Apply a partial change to a queue's settings. Default settings are not stored."""
    name = operation.queue
    known = store.configured.get(name)
    version = 0 if known is None else known.version
    before = DEFAULT_QUEUE_SETTINGS if known is None else known.settings
    if operation.version not in (-1, version):
        return QueueConfigured(ChangeStatus.OTHER_VERSION, version, before)
    return replace_settings(store, name, _changed(before, operation.change))


def replace_settings(store: Store, name: str, settings: QueueSettings) -> QueueConfigured:
    """Give a queue other settings, unless they are invalid or too many queues have any."""
    known = store.configured.get(name)
    version = 0 if known is None else known.version
    before = DEFAULT_QUEUE_SETTINGS if known is None else known.settings
    if settings == before:
        return QueueConfigured(ChangeStatus.UNCHANGED, version, before)
    if not is_valid_queue(name, settings):
        return QueueConfigured(ChangeStatus.INVALID, version, before)
    if known is None and len(store.configured) >= limits.max_configured_queues(store.level):
        return QueueConfigured(ChangeStatus.FULL, version, before)
    store.counters.configured += 1
    store.reconfigured.append(name)
    if settings == DEFAULT_QUEUE_SETTINGS:
        del store.configured[name]
        store.configured_names.remove(name)
        return QueueConfigured(ChangeStatus.CHANGED, 0, settings)
    version = store.counters.configured
    configured = ConfiguredQueue(settings, version)
    if known is not None:
        _carry_over(known, configured, store.log_time_ms)
    else:
        store.configured_names.add(name)
    store.configured[name] = configured
    return QueueConfigured(ChangeStatus.CHANGED, version, settings)


def _changed(before: QueueSettings, change: QueueChange) -> QueueSettings:
    rate = before.rate_limit
    if change.rate_limit is not None:
        rate = change.rate_limit if change.rate_limit.executions else None
    of_key = change.max_concurrency_per_key
    return QueueSettings(
        change.state or before.state,
        before.max_concurrency if change.max_concurrency == -1 else change.max_concurrency,
        before.max_concurrency_per_key if of_key == -1 else of_key,
        rate,
        before.archive_keep_ms if change.archive_keep_ms == -1 else change.archive_keep_ms,
        before.archive_max_bytes if change.archive_max_bytes == -1 else change.archive_max_bytes,
        before.max_pending if change.max_pending == -1 else change.max_pending,
        before.max_bytes if change.max_bytes == -1 else change.max_bytes,
    )


def _carry_over(before: ConfiguredQueue, after: ConfiguredQueue, now_ms: int) -> None:
    """Charge recent leases to the new rate limit, so that a change allows no extra burst."""
    old, new = before.settings.rate_limit, after.settings.rate_limit
    if old is None or new is None:
        return
    leases = -(-_charge(before, old, now_ms) // old.per_ms)
    after.charged = (
        _charge(before, old, now_ms) if old == new else min(leases, new.burst) * new.per_ms
    )
    after.charged_ms = now_ms


def is_draining(store: Store, queue: str) -> bool:
    """Return whether a queue rejects new jobs."""
    configured = store.configured.get(queue)
    return configured is not None and configured.settings.state == DRAINING


def has_limited_key(store: Store, job: Job) -> bool:
    """Return whether a job has a concurrency key that its queue limits."""
    configured = store.configured.get(job.queue)
    limit = 0 if configured is None else configured.settings.max_concurrency_per_key
    return limit > 0 and job.options.concurrency_key != ""


def admit(store: Store, execution: Execution) -> bool:
    """Return whether the queue's settings allow this lease now. If so, charge the rate limit."""
    job = execution.job
    configured = store.configured.get(job.queue)
    if configured is None:
        return True
    settings, counts = configured.settings, store.queues[job.queue]
    if settings.state == PAUSED:
        return False
    if settings.max_concurrency and counts.leased_to_workers >= settings.max_concurrency:
        return False
    per_key, key = settings.max_concurrency_per_key, job.options.concurrency_key
    if per_key and key:
        leased = counts.leased_by_key.get(key, 0)
        if store.durable.keys.capacity(job.queue, key, key_right(execution), per_key, leased) <= 0:
            return False
    rate = settings.rate_limit
    if rate is not None:
        now_ms = store.log_time_ms
        if not rate_capacity(configured, now_ms):
            return False
        configured.charged = _charge(configured, rate, now_ms) + rate.per_ms
        configured.charged_ms = now_ms
    return True


def rate_capacity(configured: ConfiguredQueue, now_ms: int) -> int:
    """Return how many leases a queue's rate limit allows now. The queue must have one."""
    rate = configured.settings.rate_limit
    assert rate is not None
    return (rate.burst * rate.per_ms - _charge(configured, rate, now_ms)) // rate.per_ms


def rate_available_at_ms(configured: ConfiguredQueue, leases: int) -> int:
    """Return when the rate limit will allow `leases` leases, if none is granted before then.

    `leases` must not exceed the burst.
    """
    rate = configured.settings.rate_limit
    assert rate is not None
    assert leases <= rate.burst
    over = configured.charged - (rate.burst - leases) * rate.per_ms
    return configured.charged_ms + max(-(-over // rate.executions), 0)


def _charge(configured: ConfiguredQueue, rate: RateLimit, now_ms: int) -> int:
    passed_ms = max(now_ms - configured.charged_ms, 0)
    return max(configured.charged - passed_ms * rate.executions, 0)


def has_valid_charge(configured: ConfiguredQueue, now_ms: int) -> bool:
    """Return whether a rate limit's stored charge is possible at log time `now_ms`."""
    rate = configured.settings.rate_limit
    most = 0 if rate is None else rate.burst * rate.per_ms
    return 0 <= configured.charged <= most and 0 <= configured.charged_ms <= now_ms
