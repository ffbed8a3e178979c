"""Checks of definitions against `bounds`. `apply` runs them whatever the API has checked."""

# Compiled with mypyc.

import itertools

from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.api_keys import DIGEST_BYTES, ROLES, ApiKey
from timeball.cluster.state.schema.definitions import (
    BACKOFFS,
    CATCH_UP_RULES,
    LIST,
    OVERLAPS,
    At,
    Cron,
    Dates,
    Debounce,
    Every,
    Interval,
    KeyRule,
    Options,
    Reaction,
    RetryPolicy,
    Timetable,
    Window,
)
from timeball.cluster.state.schema.named_limits import MAX_COST, MAX_USES, Allowance, Uses
from timeball.cluster.state.schema.settings import QUEUE_STATES, QueueSettings, RateLimit
from timeball.wheel import PRIORITIES


# These checks are replicated rules, and loading a snapshot repeats several of them. A stricter one
# needs a feature level, or nodes would diverge and stored states would no longer load.
def is_valid_policy(retry: RetryPolicy) -> bool:
    """Check a retry policy."""
    return (
        1 <= retry.max_attempts <= bounds.MAX_ATTEMPTS
        and 0 <= retry.initial_ms <= bounds.MAX_DURATION_MS
        and 1 <= retry.multiplier_pct <= bounds.MAX_MULTIPLIER_PCT
        and 0 <= retry.max_ms <= bounds.MAX_DURATION_MS
        and 0 <= retry.jitter_pct <= 100
        and retry.backoff in BACKOFFS
        and (retry.backoff == LIST) is (retry.delays_ms != ())
        and len(retry.delays_ms) <= bounds.MAX_DELAYS
        and all(0 <= delay_ms <= bounds.MAX_DURATION_MS for delay_ms in retry.delays_ms)
        and len(retry.non_retryable_errors) <= bounds.MAX_NON_RETRYABLE_ERRORS
        and all(0 < len(name) <= bounds.MAX_ERROR_TYPE_CHARS for name in retry.non_retryable_errors)
    )


def is_valid_options(options: Options) -> bool:
    """Check a job's optional settings."""
    workflow = options.workflow
    if workflow is not None and not (
        0 < workflow.step_count <= bounds.MAX_STORED_STEPS
        and len(workflow.steps) <= bounds.MAX_STORED_STEPS_BYTES
    ):
        return False
    batch = options.batch
    if batch is not None and not (
        0 < batch.size <= bounds.MAX_BATCH_SIZE
        and 0 <= batch.wait_ms <= bounds.MAX_DURATION_MS
        and len(batch.key) <= bounds.MAX_KEY_CHARS
    ):
        return False
    if options.put is not None and not options.put.is_valid():
        return False
    scheduled = options.scheduled
    if scheduled is not None and not (
        0 <= scheduled.time_ms <= bounds.MAX_TIME_MS
        and 0 <= (scheduled.previous_success_ms or 0) <= bounds.MAX_TIME_MS
    ):
        return False
    debounce = options.debounce
    if debounce is not None and not _is_valid_debounce(debounce, options):
        return False
    reaction = options.on_end
    if reaction is not None and not (workflow is None and is_valid_reaction(reaction)):
        return False
    return (
        len(options.concurrency_key) <= bounds.MAX_KEY_CHARS
        and len(options.task) <= bounds.MAX_TASK_CHARS
        and len(options.app) <= bounds.MAX_QUEUE_CHARS
        and len(options.pin) <= bounds.MAX_TAG_CHARS
        and _are_tags(options.requires)
        and _are_tags(options.tags)
        # Limits apply to claims, and a job with a workflow is never claimed.
        and (not options.limits or (are_valid_uses(options.limits) and workflow is None))
        and 0 <= options.expires_ms <= bounds.MAX_TIME_MS
        and 0 <= options.expires_after_ms <= bounds.MAX_DURATION_MS
        and 0 <= options.cleanup_timeout_ms <= bounds.MAX_DURATION_MS
        and 0 <= options.deadline_ms <= bounds.MAX_DURATION_MS
    )


def is_valid_reaction(reaction: Reaction) -> bool:
    """Check a job's `on_end`. Nothing may merge or drop a reaction, and it has none of its own."""
    options = reaction.options
    return (
        0 < len(reaction.queue) <= bounds.MAX_QUEUE_CHARS
        and 0 <= reaction.priority < PRIORITIES
        and len(reaction.partition_key) <= bounds.MAX_KEY_CHARS
        and (reaction.retry is None or is_valid_policy(reaction.retry))
        and 0 <= reaction.timeout_ms <= bounds.MAX_DURATION_MS
        and options.task != ""
        and not (options.expires_ms or options.expires_after_ms or options.deadline_ms)
        and options.on_end is None
        and options.debounce is None
        and options.workflow is None
        and is_valid_options(options)
    )


def _is_valid_debounce(debounce: Debounce, options: Options) -> bool:
    return (
        not (options.expires_ms or options.expires_after_ms)
        and options.workflow is None
        and len(debounce.digest) <= bounds.MAX_FINGERPRINT_BYTES
        and 0 <= debounce.delay_ms <= bounds.MAX_DURATION_MS
        and 0 <= debounce.max_wait_ms <= bounds.MAX_DURATION_MS
        and len(debounce.key) <= bounds.MAX_KEY_CHARS
        and len(debounce.per) <= bounds.MAX_TAGS
        and all(len(path) <= bounds.MAX_TAG_CHARS for path in debounce.per)
    )


def is_valid_key_rule(rule: KeyRule, max_window_ms: int) -> bool:
    """Check the settings of an idempotency key."""
    return 0 <= rule.window_ms <= max_window_ms and not (rule.window_ms and rule.until_ended)


def _are_tags(tags: tuple[str, ...]) -> bool:
    return not tags or (
        len(tags) <= bounds.MAX_TAGS
        and all(0 < len(tag) <= bounds.MAX_TAG_CHARS for tag in tags)
        # Equal sets must be equal tuples: they are keys of indexes, and the ready queue's search
        # relies on their order.
        and all(one < other for one, other in itertools.pairwise(tags))
    )


def is_valid_queue(name: str, settings: QueueSettings) -> bool:
    """Check a queue's name and settings."""
    rate = settings.rate_limit
    return (
        0 < len(name) <= bounds.MAX_QUEUE_CHARS
        and settings.state in QUEUE_STATES
        and 0 <= settings.max_concurrency <= bounds.MAX_CONCURRENCY
        and 0 <= settings.max_concurrency_per_key <= bounds.MAX_CONCURRENCY
        and (rate is None or _is_rate(rate, bounds.MAX_RATE))
        and 0 <= settings.archive_keep_ms <= bounds.MAX_SETTING
        and 0 <= settings.archive_max_bytes <= bounds.MAX_SETTING
        and 0 <= settings.max_pending <= bounds.MAX_SETTING
        and 0 <= settings.max_bytes <= bounds.MAX_SETTING
    )


def are_valid_uses(uses: Uses) -> bool:
    """Check the uses of named limits that a job or an acquisition has."""
    for use in uses:
        if not (
            0 < len(use.limit) <= bounds.MAX_QUEUE_CHARS
            and len(use.key) <= bounds.MAX_KEY_CHARS
            and 0 <= use.cost <= MAX_COST
        ):
            return False
    return len(uses) == 1 or len({(use.limit, use.key) for use in uses}) == len(uses) <= MAX_USES


def is_valid_allowance(allowance: Allowance) -> bool:
    """Check the allowance of a named limit."""
    rate = allowance.rate_limit
    places = allowance.max_concurrency
    return 0 <= places <= bounds.MAX_CONCURRENCY and (rate is None or _is_rate(rate, MAX_COST))


def _is_rate(rate: RateLimit, highest: int) -> bool:
    return (
        0 < rate.executions <= highest
        and 0 < rate.per_ms <= bounds.MAX_RATE_PERIOD_MS
        and 0 <= rate.burst <= highest
    )


def is_valid_api_key(key: ApiKey) -> bool:
    """Check an API key's record."""
    return (
        0 < len(key.name) <= bounds.MAX_QUEUE_CHARS
        and len(key.digest) == DIGEST_BYTES
        and 0 < len(key.roles) <= len(ROLES)
        and all(role in ROLES for role in key.roles)
        and len(key.queues) <= bounds.MAX_API_KEY_QUEUES
        and all(0 < len(pattern) <= bounds.MAX_QUEUE_CHARS for pattern in key.queues)
        and 0 <= key.expires_ms <= bounds.MAX_TIME_MS
    )


def is_valid_timetable(timetable: Timetable) -> bool:
    """Check a timetable's sizes and ranges. Its rules are not evaluated here."""
    # Nodes may have different time zone data, so only the leader evaluates rules. It parks a
    # timetable that it cannot evaluate.
    numbers = (
        (timetable.start_ms, bounds.MAX_TIME_MS),
        (timetable.until_ms, bounds.MAX_TIME_MS),
        (timetable.max_runs, bounds.MAX_SETTING),
        (timetable.jitter_ms, bounds.MAX_DURATION_MS),
        (timetable.catch_up_window_ms, bounds.MAX_DURATION_MS),
        (timetable.catch_up_limit, bounds.MAX_CAUGHT_UP),
    )
    return (
        0 < len(timetable.rules) <= bounds.MAX_RULES
        and len(timetable.exclusions) <= bounds.MAX_RULES
        and timetable.overlap in OVERLAPS
        and timetable.catch_up in CATCH_UP_RULES
        and all(0 <= number <= highest for number, highest in numbers)
        and all(_is_small(part) for part in (*timetable.rules, *timetable.exclusions))
    )


def _is_small(part: Every | Cron | At | Dates | Window) -> bool:
    # An `Interval` is an `Every` too, so it must come first. Its `interval_ms` is 0 with months.
    match part:
        case Interval(interval_ms, anchor_ms, months, time_zone):
            return (
                0 <= interval_ms <= bounds.MAX_DURATION_MS
                and 0 <= anchor_ms <= bounds.MAX_TIME_MS
                and 0 <= months <= bounds.MAX_SETTING
                and len(time_zone) <= bounds.MAX_KEY_CHARS
            )
        case Every(interval_ms, anchor_ms):
            return (
                0 < interval_ms <= bounds.MAX_DURATION_MS and 0 <= anchor_ms <= bounds.MAX_TIME_MS
            )
        case At(times_ms):
            return 0 < len(times_ms) <= bounds.MAX_TIMES
        case Dates(days, time_zone):
            return 0 < len(days) <= bounds.MAX_TIMES and len(time_zone) <= bounds.MAX_KEY_CHARS
        case Cron(expression, time_zone) | Window(expression, time_zone):
            return (
                len(expression) <= bounds.MAX_EXPRESSION_CHARS
                and len(time_zone) <= bounds.MAX_KEY_CHARS
            )
