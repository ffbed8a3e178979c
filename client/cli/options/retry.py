"""Command-line options for retry policies, and their display."""

from typing import Any

import click
import msgspec

from timeball.client.cli.options import duration_option, option, option_group, repeatable
from timeball.client.cli.options.types import DURATION, format_duration
from timeball.client.messages import BackoffName, Retry

_OPTIONS = (
    option(
        "--max-attempts",
        f"Maximum number of attempts, including the first. [default: {Retry().max_attempts}]",
        click.IntRange(1, 10_000),
    ),
    option(
        "--backoff",
        "How the delay changes from one retry to the next. [default: exponential]",
        BackoffName,
    ),
    repeatable(
        "--retry-delay",
        "Delay before the first retry. Repeat it to list the delay for each retry. [default: 1s]",
        DURATION,
        to="retry_delays",
    ),
    duration_option("--retry-cap", "Maximum delay between attempts. [default: 1h]", to="max_ms"),
    option(
        "--retry-jitter",
        "Percentage of each retry delay that is randomized. [default: 20]",
        click.IntRange(0, 100),
        to="jitter_pct",
    ),
    repeatable(
        "--non-retryable",
        "Error type that fails the job permanently, without retries.",
        to="non_retryable_errors",
    ),
)
retry_options = option_group("retry_changes", _OPTIONS)
"""Adds the retry options. Those given are passed as `retry_changes`."""


def apply_retry_options(retry: Retry, retry_changes: dict[str, Any]) -> Retry:
    """Return `retry` with the given options applied.

    Several delays select the list backoff. A delay above the cap raises the cap, unless --retry-cap
    was given.
    """
    fields = dict(retry_changes)
    delays: tuple[int, ...] = fields.pop("retry_delays", ())
    backoff = fields.setdefault("backoff", "list" if len(delays) > 1 else retry.backoff)
    if len(delays) > 1 and backoff != "list":
        raise click.UsageError(
            f"several --retry-delay values require --backoff list, not --backoff {backoff}"
        )
    # The cluster refuses `delays_ms` with another backoff, so a stored list must be cleared.
    if backoff != "list":
        fields["delays_ms"] = ()
    elif delays:
        fields["delays_ms"] = delays
    if delays and backoff != "list":
        fields["initial_ms"] = delays[0]
    # The cluster refuses a policy whose delay is above its cap. The 0 gives `max` two arguments.
    fields.setdefault("max_ms", max(*delays, retry.max_ms, 0))
    return msgspec.structs.replace(retry, **fields)


def describe_retry(retry: Retry) -> list[tuple[str, object]]:
    """Return a retry policy as (name, value) pairs."""
    match retry.backoff:
        case "exponential":
            growth = retry.multiplier_pct / 100
            delays = f"{format_duration(retry.initial_ms)}, multiplied by {growth:g} each time"
        case "linear":
            first = format_duration(retry.initial_ms)
            delays = f"{first}, increased by {first} each time"
        case "fixed":
            delays = f"always {format_duration(retry.initial_ms)}"
        case "list":
            delays = ", ".join(map(format_duration, retry.delays_ms))
    if retry.max_attempts == 1:
        return [("attempts", "at most 1")]
    return [
        ("attempts", f"at most {retry.max_attempts}"),
        ("retry after", f"{delays}; at most {format_duration(retry.max_ms)}"),
        ("retry jitter", f"{retry.jitter_pct} %"),
        ("non-retryable", list(retry.non_retryable_errors)),
    ]
