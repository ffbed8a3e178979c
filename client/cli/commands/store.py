"""`timeball store`: fetch large values from the object store, and clean it up."""

import os
import sys
from typing import Any

import click
import msgspec

from timeball.client.api.client import Client
from timeball.client.cli import output
from timeball.client.cli.context import CliContext, usage_errors, with_client
from timeball.client.cli.execution_views import payload_of, show_sensitive_option
from timeball.client.cli.options import flag, option
from timeball.client.definitions.sensitive import arguments_in, masked_payload
from timeball.client.messages import StoreUses, split_result
from timeball.client.store.objects import STORE_VARIABLE, configured_store
from timeball.client.store.sweep import StoreCleaned

store_option = option(
    "--store URL", f"The object store: a bucket's URL or a directory. [env var: {STORE_VARIABLE}]"
)


@click.group()
def store() -> None:
    """Fetch large values from the object store, and clean it up."""


def use_store(setting: str | None) -> None:
    """Make the value of `store_option` the store of this process."""
    if setting:
        # The client takes no store as an argument: `configured_store` reads this variable.
        os.environ[STORE_VARIABLE] = setting
    # This reads the setting now, so that an invalid one is a usage error before any request.
    with usage_errors():
        configured_store()


@store.command()
@click.argument("execution_id")
@option("--argument NAME", "Fetch this argument instead.")
@option("--checkpoint NAME", "Fetch the value of this checkpoint instead.")
@flag("--payload", "Fetch the whole payload instead.")
@show_sensitive_option
@store_option
@with_client
def get(cli: CliContext, /, execution_id: str, store: str | None, **which: Any) -> None:
    """Write an execution's result to standard output, wherever it is stored.

    Text and bytes are written as they are. Any other value, and with --json every one, is JSON.
    """
    if sum(bool(which[name]) for name in ("argument", "checkpoint", "payload")) > 1:
        raise click.UsageError("pass only one of --argument, --checkpoint and --payload")
    use_store(store)
    value = cli.call(lambda client: _fetch(client, execution_id, **which))
    if cli.as_json or not isinstance(value, str | bytes):
        click.echo(msgspec.json.encode(value))
    elif sys.stdout.isatty():
        # The value is a job's own data, so a terminal gets its control characters escaped.
        click.echo(output.block("value", value if isinstance(value, str) else repr(value)))
    else:
        click.echo(value.encode() if isinstance(value, str) else value, nl=False)


async def _fetch(
    client: Client,
    execution_id: str,
    argument: str | None,
    checkpoint: str | None,
    payload: bool,
    show_sensitive: bool,
) -> Any:
    view = await client.execution(execution_id)
    if argument or payload:
        stored = await client._load_payload(await payload_of(client, view, show_sensitive))
        # A node cannot mask a payload that is in the object store.
        stored = stored if show_sensitive else masked_payload(stored)
        if payload:
            return stored
        args = arguments_in(stored)
        if not isinstance(args, dict) or argument not in args:
            raise click.ClickException(f"the job has no argument {argument!r}")
        return args[argument]
    if checkpoint:
        async for each in client.checkpoints(view.execution_id):
            if each.name == checkpoint:
                return split_result(await client.load(each.value))[0]
        raise click.ClickException(f"the execution has no checkpoint {checkpoint!r}")
    if view.state != "succeeded":
        raise click.ClickException(f"the execution has no result: its state is {view.state}")
    return (await client._load_result(view)).result


@store.command()
@option(
    "--adopt CLUSTER",
    "From now on, also clean up the objects of this cluster, which must no longer exist.",
)
@store_option
@with_client
def clean(cli: CliContext, /, adopt: str | None, store: str | None) -> None:
    """Delete the values that nothing needs any more. Workers also do this regularly."""
    use_store(store)
    cli.run(lambda client: client.clean_store(adopt=adopt), _format_cleaned)


def _format_cleaned(result: StoreCleaned) -> str:
    return output.key_values(
        ("cluster", result.cluster),
        ("kept", result.kept),
        ("unused", result.unused),
        ("deleted", result.deleted),
        *((f"of cluster {name}", count) for name, count in result.other_clusters.items()),
        *(("warning", warning) for warning in result.warnings),
    )


@store.command()
@with_client
def reset(cli: CliContext, /) -> None:
    """Let workers begin to use another store. Values that are only in the old one are then lost.

    A copy of all objects needs no reset. The next worker that starts decides for its queues.
    """
    cli.run(Client.reset_stores, _format_reset)


def _format_reset(result: StoreUses) -> str:
    stores = sorted({use.store for use in result.uses})
    return output.key_values(("forgotten", ", ".join(stores) or "none was recorded"))
