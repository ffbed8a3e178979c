"""Queue settings: changing them, and enforcing them when a lease is granted.

Every limit is checked against counts that all nodes derive from the log, so it holds across a
leader change. The leader also predicts the limits (see `dispatch.claims.queue_limits`), to avoid
proposing claims that would be refused.

A rate limit counts starts: every lease except a resumption, even if it is released unused. Without
a burst it remembers the starts of the last period (`model.start_window`). With one it is a token
bucket, stored as a meter (ITU-T I.371, the continuous-state leaky bucket). Each start adds `per_ms`
to the charge, each millisecond of log time subtracts `executions`, and a start is allowed while the
charge stays within `burst` starts. All arithmetic is in integers, so no rounding error accumulates.
"""

# Compiled with mypyc.

from __future__ import annotations

from msgspec.structs import replace

from timeball.cluster.state.indexes.key_holders import key_right
from timeball.cluster.state.model.counts import ConfiguredQueue
from timeball.cluster.state.model.records import Attempt, Execution, Job
from timeball.cluster.state.model.start_window import StartWindow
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
    if known is not None and known.window is not None:
        store.start_windows -= 1
    if settings == DEFAULT_QUEUE_SETTINGS:
        del store.configured[name]
        store.configured_names.remove(name)
        return QueueConfigured(ChangeStatus.CHANGED, 0, settings)
    version = store.counters.configured
    configured = ConfiguredQueue(settings, version)
    if settings.rate_limit is not None and settings.rate_limit.is_window:
        configured.window = StartWindow()
        store.start_windows += 1
    if known is not None:
        _carry_over(known, configured, store.log_time_ms)
    else:
        store.configured_names.add(name)
    store.configured[name] = configured
    return QueueConfigured(ChangeStatus.CHANGED, version, settings)


def drop_default_bursts(store: Store) -> None:
    """Turn the rate limits of levels below `RATE_WINDOWS` that had no burst into windows.

    Those levels stored `executions` as the default burst.
    """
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
    if before.window is None:
        leases = -(-_charge(before, old, now_ms) // old.per_ms)
    else:
        leases = before.window.used(old, now_ms)
    if after.window is None:
        after.charged = (
            _charge(before, old, now_ms) if old == new else min(leases, new.burst) * new.per_ms
        )
        after.charged_ms = now_ms
    elif before.window is not None:
        after.window = before.window
    elif leases:  # a bucket does not know when they were granted
        after.window.add_leases(new, now_ms, now_ms, leases)


def is_draining(store: Store, queue: str) -> bool:
    """Return whether a queue rejects new jobs."""
    configured = store.configured.get(queue)
    return configured is not None and configured.settings.state == DRAINING


def has_limited_key(store: Store, job: Job) -> bool:
    """Return whether a job has a concurrency key that its queue limits."""
    configured = store.configured.get(job.queue)
    limit = 0 if configured is None else configured.settings.max_concurrency_per_key
    return limit > 0 and job.options.concurrency_key != ""


def is_resumption(execution: Execution) -> bool:
    """Return whether the next or current lease goes on with an attempt that has already started."""
    return execution.table is not None and execution.table.continues


def admit(store: Store, execution: Execution, claimed_ms: int) -> bool:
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
    if rate is not None and not is_resumption(execution):
        now_ms = store.log_time_ms
        if not rate_capacity(configured, now_ms):
            return False
        if configured.window is not None:
            configured.window.add_leases(rate, now_ms, claimed_ms, 1)
        else:
            configured.charged = _charge(configured, rate, now_ms) + rate.per_ms
            configured.charged_ms = now_ms
    return True


def note_start(store: Store, execution: Execution, attempt: Attempt) -> None:
    """Tell the queue's rate limit when an attempt started, according to its worker."""
    configured = store.configured.get(execution.job.queue)
    if configured is None or configured.window is None or is_resumption(execution):
        return
    rate = configured.settings.rate_limit
    assert rate is not None
    configured.window.move_start(rate, store.log_time_ms, attempt.claimed_ms, attempt.started_ms)


def rate_capacity(configured: ConfiguredQueue, now_ms: int) -> int:
    """Return how many starts a queue's rate limit allows now. The queue must have one."""
    rate = configured.settings.rate_limit
    assert rate is not None
    if configured.window is not None:
        return max(rate.executions - configured.window.used(rate, now_ms), 0)
    return (rate.burst * rate.per_ms - _charge(configured, rate, now_ms)) // rate.per_ms


def rate_available_at_ms(configured: ConfiguredQueue, leases: int) -> int | None:
    """Return when the rate limit will allow `leases` starts, if none is granted before then.

    Returns None if it never allows that many at once.
    """
    rate = configured.settings.rate_limit
    assert rate is not None
    if leases > (rate.burst or rate.executions):
        return None
    if configured.window is not None:
        return configured.window.available_at_ms(rate, leases)
    over = configured.charged - (rate.burst - leases) * rate.per_ms
    return configured.charged_ms + max(-(-over // rate.executions), 0)


def _charge(configured: ConfiguredQueue, rate: RateLimit, now_ms: int) -> int:
    passed_ms = max(now_ms - configured.charged_ms, 0)
    return max(configured.charged - passed_ms * rate.executions, 0)


def has_valid_charge(configured: ConfiguredQueue, now_ms: int) -> bool:
    """Return whether a rate limit's stored charge is possible at log time `now_ms`."""
    rate = configured.settings.rate_limit
    window = configured.window
    if (window is not None) != (rate is not None and rate.is_window):
        return False
    if window is not None and any(count <= 0 for _, count in window.stored()):
        return False
    most = 0 if rate is None else rate.burst * rate.per_ms
    return 0 <= configured.charged <= most and 0 <= configured.charged_ms <= now_ms
