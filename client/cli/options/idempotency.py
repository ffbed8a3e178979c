"""Command-line options for idempotency keys, and their display."""

from __future__ import annotations

from typing import Any, get_args

import click

from timeball.client.cli.options.duration import DURATION
from timeball.client.cli.options.groups import option_group
from timeball.client.messages import Idempotency, JobView, KeyScope, KeyUntil, OnDuplicate

_RULE = {
    "key_window_ms": "window_ms",
    "key_scope": "scope",
    "key_until": "until",
    "on_duplicate": "on_duplicate",
}
"""Maps each option's parameter name to its `Idempotency` field."""

_OPTIONS = (
    click.option(
        "--key",
        help="Idempotency key. While it is valid, submitting the same key again creates no "
        "second job.",
    ),
    click.option(
        "--key-window",
        "key_window_ms",
        type=DURATION,
        help="How long the key stays valid. [default: 1d]",
    ),
    click.option(
        "--key-until",
        type=click.Choice(get_args(KeyUntil)),
        help="When the key is released: after --key-window, or when the job ends (at most one "
        "unfinished job per key). [default: window_ends]",
    ),
    click.option(
        "--key-scope",
        type=click.Choice(get_args(KeyScope)),
        help="Whether the key is unique across the cluster or within the queue. [default: cluster]",
    ),
    click.option(
        "--on-duplicate",
        type=click.Choice(get_args(OnDuplicate)),
        help="If the key is in use: return the existing job, or fail. [default: return]",
    ),
)


def _create_arguments(given: dict[str, Any]) -> dict[str, Any]:
    rule = {field: given[name] for name, field in _RULE.items() if name in given}
    if (key := given.get("key")) is None:
        if rule:
            raise click.UsageError(
                "--key-window, --key-until, --key-scope and --on-duplicate require --key"
            )
        return {}
    if "window_ms" in rule and rule.get("until") == "job_ends":
        raise click.UsageError("--key-window and --key-until job_ends are mutually exclusive")
    if rule.get("window_ms") == 0:
        raise click.UsageError("--key-window must be greater than 0")
    return {"idempotency_key": key} | ({"idempotency": Idempotency(**rule)} if rule else {})


key_options = option_group(_OPTIONS, ("key", *_RULE), "idempotency", _create_arguments)
"""Adds the key options, passed as `idempotency`: keywords for `Client.create`."""


def describe_key(view: JobView) -> list[tuple[str, str | None]]:
    """Return a job's idempotency key and its validity as (name, value) pairs."""
    held = view.idempotency
    holds = None
    if held is not None:
        until = f"until {held.expires_at}" if held.expires_at else "until the job ends"
        holds = f"{until}, in this queue" if held.scope == "queue" else until
    elif view.idempotency_key:
        holds = "no longer"
    return [("idempotency key", view.idempotency_key), ("key valid", holds)]
