"""`timeball limits`: inspect, change, pause and hold named limits and their keys."""

import re
from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from typing import Any

import click

from timeball.client.api.client import Client
from timeball.client.cli import deletions, output
from timeball.client.cli.context import CliContext, limit_option, with_client, with_reading_client
from timeball.client.cli.lookups import checking_limit_name, is_unknown_limit
from timeball.client.cli.options import flag, option, option_group, yes_option
from timeball.client.cli.options.rates import CONCURRENCY, format_rate, rate_options
from timeball.client.cli.options.types import Parsed, parse_duration
from timeball.client.messages import LimitView

_key = option_group(
    "key", [option("--key", "Only this key, such as a customer. Default: the whole limit.")]
)


@click.group()
def limits() -> None:
    """Inspect, change, pause and hold named limits and their keys."""


@limits.command("list")
@limit_option(100, "rows")
@with_reading_client
def list_limits(cli: CliContext, /, limit: int, **read_options: Any) -> None:
    """List limits by name."""
    cli.show(cli.collect(Client.limits, limit, **read_options), _table)


@limits.command()
@click.argument("name")
@_key
@with_reading_client
def show(cli: CliContext, /, name: str, key: dict[str, Any], **read_options: Any) -> None:
    """Show the allowance and the use of a limit, or of one key."""
    _run(cli, name, lambda client: client.limit(name, **key, **read_options))


@limits.command()
@click.argument("name")
@flag("--overridden", "List the keys that are paused or have their own allowance, by key.")
@limit_option(20, "rows")
@with_reading_client
def keys(cli: CliContext, /, name: str, limit: int, **options: Any) -> None:
    """List the busiest keys of a limit: by jobs held back, then running jobs, then used rate."""
    found = cli.collect(lambda client, **given: client.limit_keys(name, **given), limit, **options)
    cli.show(found, _table)


@limits.command("set")
@click.argument("name")
@_key
@option("--max-concurrency", "Maximum number of executions running at once.", CONCURRENCY)
@rate_options
@with_client
def set_allowance(
    cli: CliContext,
    /,
    name: str,
    key: dict[str, Any],
    max_concurrency: int | None,
    rate: dict[str, Any],
) -> None:
    """Set the allowance of one key, or of all other keys. Without --key it can create a limit.

    The value "none" means unlimited. Omitted values are unchanged.
    """
    if max_concurrency is not None:
        # The option's type turns "none" into 0, which the API takes as None.
        rate["max_concurrency"] = max_concurrency or None
    if not rate:
        raise click.UsageError("nothing to set: specify --max-concurrency or --rate")
    # This must ask first, because setting a misspelled name creates that limit.
    is_new = cli.brief.call(lambda client: is_unknown_limit(client, name))
    _run(cli, name, lambda client: client.set_limit(name, **key, **rate))
    if is_new:
        output.warn(f"limit {name!r} is new: no code declares it, and no job waits for it")


def _add_change(verb: str, text: str) -> None:
    @limits.command(verb, help=text)
    @click.argument("name")
    @_key
    @with_client
    def change(cli: CliContext, /, name: str, key: dict[str, Any]) -> None:
        _run(cli, name, lambda client: getattr(client, f"{verb}_limit")(name, **key))


_add_change("clear", "Undo `set`: a key follows its limit again, and a limit its declaration.")
_add_change("pause", "Start nothing that uses a limit or a key. Running jobs continue.")
_add_change("resume", "End the pause and the hold of a limit or a key.")


def _parse_until(text: str) -> timedelta | datetime:
    if re.match(r"[0-9]{4}-", text):
        return datetime.fromisoformat(text)
    return timedelta(milliseconds=parse_duration(text))


@limits.command()
@click.argument("name")
@click.argument("until", type=Parsed("duration|time", _parse_until))
@_key
@with_client
def hold(cli: CliContext, /, name: str, until: timedelta | datetime, key: dict[str, Any]) -> None:
    """Start nothing that uses a limit or a key for a duration such as 10m, or until a timestamp."""
    _run(cli, name, lambda client: client.hold_limit(name, until, **key))


@limits.command()
@click.argument("name")
@yes_option
@with_client
def delete(cli: CliContext, /, name: str, yes: bool) -> None:
    """Delete a limit with all that was set for its keys. Jobs that still name it wait."""
    cli.call(lambda client: deletions.warn_of_limit(client, name))
    if not yes:
        click.confirm(f"Delete limit {name} and the allowances of its keys?", abort=True, err=True)
    cli.run(lambda client: client.delete_limit(name), lambda _: f"deleted limit {name}")


def _state(view: LimitView) -> str:
    # Jobs may name a limit that does not exist. They wait, so it still has a view.
    if not view.exists:
        return "undeclared"
    held = view.held_until_at and f"held until {view.held_until_at}"
    return "paused" if view.paused else held or "active"


def _run(
    cli: CliContext, name: str, request: Callable[[Client], Awaitable[LimitView]]
) -> LimitView:
    return cli.run(
        lambda client: checking_limit_name(client, name, request(client)), _format_details
    )


def _format_details(view: LimitView) -> str:
    return output.key_values(*_row(view).items(), ("declared by app", view.declared_by))


def _row(view: LimitView) -> output.Row:
    is_key = view.key is not None
    return {
        "limit": view.name,
        **({"key": view.key or "(none)"} if is_key else {}),
        "state": _state(view),
        "held back": view.waiting,
        "running": view.running,
        **({"used": view.used} if is_key else {}),
        "concurrency": view.max_concurrency,
        "rate": format_rate(view.rate_limit),
        "overridden": list(view.overridden),
    }


_table = output.table_of(optional=("overridden",))(_row)
