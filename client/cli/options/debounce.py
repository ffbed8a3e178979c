"""Command-line options for debouncing, and their display."""

from __future__ import annotations

from typing import Any

import click

from timeball.client.cli.options.duration import DURATION, format_duration
from timeball.client.cli.options.groups import option_group
from timeball.client.messages import Debounce, JobView

_FIELDS = {
    "debounce_ms": "delay_ms",
    "debounce_key": "key",
    "debounce_per": "per",
    "debounce_max_wait_ms": "max_wait_ms",
}
"""Maps each option's parameter name to its `Debounce` field."""

_OPTIONS = (
    click.option(
        "--debounce",
        "debounce_ms",
        type=DURATION,
        help="Run once, this long after the last submit with the same debounce key.",
    ),
    click.option(
        "--debounce-key",
        help="Submits with this key are merged. Optional if the payload calls a task.",
    ),
    click.option(
        "--debounce-per",
        multiple=True,
        metavar="FIELD",
        help="Merge only submits with equal values of this payload field or task argument. "
        "Repeatable.",
    ),
    click.option(
        "--debounce-max-wait",
        "debounce_max_wait_ms",
        type=DURATION,
        help="Run at most this long after the first submit. [default: no limit]",
    ),
)


def _debounce(given: dict[str, Any]) -> Debounce | None:
    if not given:
        return None
    if "debounce_ms" not in given:
        raise click.UsageError(
            "--debounce-key, --debounce-per and --debounce-max-wait require --debounce"
        )
    return Debounce(**{_FIELDS[name]: value for name, value in given.items()})


debounce_options = option_group(_OPTIONS, _FIELDS, "debounce", _debounce)
"""Adds the debounce options, passed as `debounce`: a `Debounce` or None."""


def describe_debounce(view: JobView) -> list[tuple[str, object]]:
    """Return a job's debounce settings as (name, value) pairs."""
    debounce = view.debounce
    if debounce is None:
        return []
    timing = f"{format_duration(debounce.delay_ms or 0)} after the last submit"
    if debounce.max_wait_ms:
        timing += f", at most {format_duration(debounce.max_wait_ms)} after the first"
    return [
        ("debounce", timing),
        ("debounce key", debounce.key),
        ("debounce per", list(debounce.paths)),
        ("waits for job", view.waits_for),
    ]
