"""Command-line options for retry policies, and their display."""

from __future__ import annotations

from typing import Any, get_args

import click
import msgspec

from timeball.client.cli.options.duration import DURATION, format_duration
from timeball.client.cli.options.groups import option_group
from timeball.client.messages import BackoffName, Retry

_FIELDS = ("max_attempts", "backoff", "max_ms", "jitter_pct", "non_retryable_errors")

_OPTIONS = (
    click.option(
        "--max-attempts",
        type=click.IntRange(1, 10_000),
        help=f"Maximum number of attempts, including the first. [default: {Retry().max_attempts}]",
    ),
    click.option(
        "--backoff",
        type=click.Choice(get_args(BackoffName)),
        help="How the delay changes from one retry to the next. [default: exponential]",
    ),
    click.option(
        "--retry-delay",
        "retry_delays",
        type=DURATION,
        multiple=True,
        help="Delay before the first retry. Repeat it to list the delay for each retry. "
        "[default: 1s]",
    ),
    click.option(
        "--retry-cap", "max_ms", type=DURATION, help="Maximum delay between attempts. [default: 1h]"
    ),
    click.option(
        "--retry-jitter",
        "jitter_pct",
        type=click.IntRange(0, 100),
        help="Percentage of each retry delay that is randomized. [default: 20]",
    ),
    click.option(
        "--non-retryable",
        "non_retryable_errors",
        multiple=True,
        help="Error type that fails the job permanently, without retries. Repeatable.",
    ),
)
retry_options = option_group(_OPTIONS, (*_FIELDS, "retry_delays"), "retry_changes")
"""Adds the retry options. Those given are passed as `retry_changes`."""


def apply_retry_options(retry: Retry, retry_changes: dict[str, Any]) -> Retry:
    """Return `retry` with the given options applied.

    Several delays select the list backoff. A delay above the cap raises the cap, unless --retry-cap
    was given.
    """
    fields = {name: retry_changes[name] for name in _FIELDS if name in retry_changes}
    delays: tuple[int, ...] = retry_changes.get("retry_delays", ())
    backoff = fields.setdefault("backoff", "list" if len(delays) > 1 else retry.backoff)
    if len(delays) > 1 and backoff != "list":
        raise click.UsageError(
            f"several --retry-delay values require --backoff list, not --backoff {backoff}"
        )
    if backoff != "list":
        fields["delays_ms"] = ()
    elif delays:
        fields["delays_ms"] = delays
    if delays and backoff != "list":
        fields["initial_ms"] = delays[0]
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
