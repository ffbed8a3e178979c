"""`timeball apikey`: create, list and revoke API keys."""

import re
import sys
from datetime import UTC, date, datetime, time
from typing import Any

import click

from timeball.client.api.client import Client
from timeball.client.cli import output
from timeball.client.cli.context import CliContext, with_client, with_reading_client
from timeball.client.cli.options import option, repeatable
from timeball.client.cli.options.types import DURATION
from timeball.client.messages import NAME_RULE, QUEUE_NAME, ApiKeyRole, ApiKeyView
from timeball.client.messages.key_secrets import generate_key, key_digest

_SHOWN_ONCE = "Store the key now: it cannot be shown again."


@click.group()
def apikey() -> None:
    """Create, list and revoke API keys."""


def _parse_expiry(ctx: click.Context, param: click.Parameter, text: str | None) -> dict[str, Any]:
    """Convert --expires to a keyword argument of `create_api_key`."""
    if text is None:
        return {}
    if re.match(r"[0-9]{4}-", text) is None:
        return {"expires_after_ms": DURATION.convert(text, param, ctx)}
    try:
        return {"expires_at": datetime.combine(date.fromisoformat(text), time(), UTC)}
    except ValueError:
        return {"expires_at": text}  # the node parses it, or explains what is wrong


@apikey.command()
@option("--name", "Identifies the key in lists and events.", required=True)
@repeatable(
    "--role",
    "What the key may do: submit jobs, work on them, read, operate queues, take backups, or "
    "everything.",
    ApiKeyRole,
    to="roles",
    required=True,
)
@repeatable(
    "--queue PATTERN",
    "Limit the key to this queue, or to a prefix such as 'billing-*'. Repeatable."
    " Default: all queues.",
    to="queues",
)
@repeatable(
    "--limit PATTERN",
    "With --queue: let the key use this named limit, or a prefix. Repeatable. Default: none.",
    to="limits",
)
@option(
    "--expires WHEN",
    "A duration (90d), a date (2030-01-01, at 00:00 UTC) or a timestamp with an offset."
    " Default: never.",
    callback=_parse_expiry,
)
@with_client
def create(
    cli: CliContext,
    /,
    name: str,
    roles: tuple[ApiKeyRole, ...],
    expires: dict[str, Any],
    **scope: Any,
) -> None:
    """Create an API key and print it once. Only the key goes to standard output."""
    options = scope | expires
    created = cli.call(lambda client: client.create_api_key(name, roles, **options))
    # Scripts capture the key with `$(...)`, so everything else goes to standard error.
    cli.show(created, lambda _: str(created.key))
    if not cli.as_json:
        output.note(f"{_format_details(created)}\n{_SHOWN_ONCE}")


@apikey.command("list")
@with_reading_client
def list_keys(cli: CliContext, /, **read_options: Any) -> None:
    """List API keys, including revoked and expired ones. Secrets are never shown."""
    keys = cli.collect(Client.api_keys, sys.maxsize, **read_options)
    cli.show(keys, lambda _: _table(keys) if keys else "No API keys.")


@output.table_of()
def _table(key: ApiKeyView) -> output.Row:
    return {
        "name": key.name,
        "roles": ",".join(key.roles),
        "queues": ",".join(key.queues) or "*",
        "state": key.state,
        "created": "config file" if key.static else key.created_at,
        "expires": key.expires_at,
    }


@apikey.command()
@click.argument("name")
@with_client
def revoke(cli: CliContext, name: str) -> None:
    """Revoke the API key NAME permanently, and end its open requests."""
    cli.run(lambda client: client.revoke_api_key(name), _format_details)


@apikey.command()
@option("--name", "Identifies the key in lists and events.", required=True)
@option("--role", "What the key may do.", ApiKeyRole, default="admin")
def generate(name: str, role: str) -> None:
    """Generate a key for the configuration file, without contacting a cluster.

    Use this for the first admin key of an existing cluster, or to replace a lost one. The key goes
    to standard output, and the lines to add to each node's configuration go to standard error.
    """
    # No node checks the name here, and it is put into TOML without escaping.
    if re.match(QUEUE_NAME, name) is None:
        raise click.BadParameter(f"expected {NAME_RULE}", param_hint="--name")
    key = generate_key()
    click.echo(key)
    output.note(
        f"# {_SHOWN_ONCE}\n"
        "# Add this to the configuration of every node, then restart them one at a time.\n"
        f'[[auth.keys]]\nname = "{name}"\nrole = "{role}"\nsha256 = "{key_digest(key).hex()}"'
    )


def _format_details(key: ApiKeyView) -> str:
    return output.key_values(
        ("name", key.name),
        ("roles", ", ".join(key.roles)),
        ("queues", ", ".join(key.queues) or "all"),
        ("limits", ", ".join(key.limits)),
        ("state", key.state),
        ("expires", key.expires_at or "never"),
        ("revoked", key.revoked_at),
    )
