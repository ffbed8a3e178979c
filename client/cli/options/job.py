"""The options for a job's requirements, tags, expiry, idempotency key and debouncing."""

import re
from typing import Any

import click

from timeball.client.cli.options import duration_option, option, option_group, repeatable
from timeball.client.cli.options.types import TIMESTAMP, Parsed, format_duration
from timeball.client.definitions.named_limits import Limit
from timeball.client.messages import (
    Batch,
    Debounce,
    Idempotency,
    JobView,
    KeyScope,
    KeyUntil,
    LimitUse,
    OnDuplicate,
)

_OPTIONS = (
    repeatable("--requires TAG", "Deliver only to workers that have this tag."),
    repeatable(
        "--tag TAG", "Attach this label to the job, so that lists can be filtered by it.", to="tags"
    ),
    option(
        "--expires-at",
        "Skip the job if it has not started by this time (ISO 8601 or epoch ms).",
        TIMESTAMP,
    ),
    duration_option(
        "--expires-after", "Skip any run that has not started this long after its scheduled time."
    ),
    duration_option(
        "--deadline", "Cancel any run that has not ended this long after it could first start."
    ),
)
job_options = option_group("options", _OPTIONS)
"""Adds the requirement, tag and expiry options. Those given are passed as `options`."""


def _parse_limit(text: str) -> LimitUse:
    found = re.fullmatch(r"([^=*]+)(?:\*([0-9]{1,9}))?(?:=(.*))?", text, re.DOTALL)
    if found is None:
        raise ValueError(f"expected a limit such as tenant=acme or tokens*500, got {text!r}")
    # `Limit` turns a key into the same text as in Python code, so that both share one allowance.
    return Limit(found[1]).cost(int(found[2] or 1)).key(found[3]).use()


limits_option = repeatable(
    "--limit",
    "Start only when this named limit allows it, as in tenant=acme or 'tokens*500'.",
    Parsed("name[*cost][=key]", _parse_limit),
    to="limits",
)


def _format_limit(use: LimitUse) -> str:
    return use.name + (f"*{use.cost}" if use.cost > 1 else "") + (use.key and f"={use.key}")


def _format_batch(batch: Batch) -> str:
    text = f"up to {batch.size} within {format_duration(batch.wait_ms)}"
    return f"{text}, key {batch.key}" if batch.key else text


def describe_job_options(view: JobView) -> list[tuple[str, object]]:
    """Return a job's optional settings as (name, value) pairs."""
    after_ms = view.expires_after_ms
    return [
        ("tenant", view.tenant),
        ("concurrency key", view.concurrency_key),
        ("limits", list(map(_format_limit, view.limits))),
        *(("held back", wait.text) for wait in view.waiting_for_limits),
        ("pinned by app", view.pin or None),
        ("batch", view.batch and _format_batch(view.batch)),
        ("requires", list(view.requires)),
        ("tags", list(view.tags)),
        ("expires at", view.expires_at),
        ("expires after", None if after_ms is None else format_duration(after_ms)),
        ("deadline", view.deadline_ms and format_duration(view.deadline_ms)),
        ("on end", view.on_end and f"{view.on_end.task} in queue {view.on_end.queue}"),
    ]


_KEY_OPTIONS = (
    option(
        "--key",
        "Idempotency key. While it is valid, submitting the same key again creates no second job.",
    ),
    duration_option("--key-window", "How long the key stays valid. [default: 1d]"),
    option(
        "--key-until",
        "When the key is released: after --key-window, or when the job ends (at most one "
        "unfinished job per key). [default: window_ends]",
        KeyUntil,
    ),
    option(
        "--key-scope",
        "Whether the key is unique across the cluster or within the queue. [default: cluster]",
        KeyScope,
    ),
    option(
        "--on-duplicate",
        "If the key is in use: return the existing job, or fail. [default: return]",
        OnDuplicate,
    ),
)


def _create_arguments(given: dict[str, Any]) -> dict[str, Any]:
    key = given.pop("key", None)
    rule = {name.removeprefix("key_"): value for name, value in given.items()}
    if key is None:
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


key_options = option_group("idempotency", _KEY_OPTIONS, _create_arguments)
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


_DEBOUNCE_OPTIONS = (
    duration_option(
        "--debounce",
        "Run once, this long after the last submit with the same debounce key.",
        to="debounce_delay_ms",
    ),
    option("--debounce-key", "Submits with this key are merged. [default: equal calls of a task]"),
    repeatable(
        "--debounce-per FIELD",
        "Merge only submits with equal values of this payload field or task argument.",
    ),
    duration_option(
        "--debounce-max-wait", "Run at most this long after the first submit. [default: no limit]"
    ),
)


def _debounce(given: dict[str, Any]) -> Debounce | None:
    if not given:
        return None
    if "debounce_delay_ms" not in given:
        raise click.UsageError(
            "--debounce-key, --debounce-per and --debounce-max-wait require --debounce"
        )
    return Debounce(**{name.removeprefix("debounce_"): value for name, value in given.items()})


debounce_options = option_group("debounce", _DEBOUNCE_OPTIONS, _debounce)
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
