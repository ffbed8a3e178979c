"""`timeball tenant`: list, pause and resume tenants."""

from typing import Any

import click

from timeball.client.cli import output
from timeball.client.cli.context import CliContext, limit_option, with_client, with_reading_client
from timeball.client.messages import TenantChanged, TenantView


@click.group()
def tenant() -> None:
    """List, pause and resume tenants."""


@tenant.command("list")
@limit_option(20, "busy tenants", 1_000)
@with_reading_client
def list_tenants(cli: CliContext, /, **options: Any) -> None:
    """List the tenants with the most waiting jobs, and all that are paused."""
    cli.run(lambda client: client.tenants(**options), _table)


@tenant.command()
@click.argument("name", metavar="TENANT")
@with_client
def pause(cli: CliContext, /, name: str) -> None:
    """Start no job of a tenant in any queue. Running jobs continue."""
    cli.run(
        lambda client: client.pause_tenant(name), lambda one: _outcome(one, "paused", "already")
    )


@tenant.command()
@click.argument("name", metavar="TENANT")
@with_client
def resume(cli: CliContext, /, name: str) -> None:
    """End a tenant's pause."""
    cli.run(lambda client: client.resume_tenant(name), lambda one: _outcome(one, "resumed", "not"))


def _outcome(result: TenantChanged, changed: str, unchanged: str) -> str:
    if result.status == "changed":
        return f"tenant {result.tenant!r} is {changed}"
    return f"tenant {result.tenant!r} was {unchanged} paused"


@output.table_of()
def _table(view: TenantView) -> output.Row:
    return {
        "tenant": view.tenant,
        "waiting": view.waiting,
        "due": view.due,
        "running": view.running,
        "paused since": view.paused_at,
    }
