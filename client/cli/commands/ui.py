"""`timeball ui`: open the web UI, also that of a directory, whose node has no port."""

from __future__ import annotations

import asyncio
import tempfile
import threading
import webbrowser
from pathlib import Path

import click

from timeball.client.api.client import Client
from timeball.client.api.connection import ConnectionSettings
from timeball.client.cli.context import connection_options, exit_on_error
from timeball.client.cli.options import flag, option
from timeball.client.runtime.directory_layout import is_directory
from timeball.client.transport.directory.access import only_existing


@click.command()
@option(
    "--port",
    "For a directory: the port on 127.0.0.1, such as that of an SSH tunnel. [default: a free one]",
    click.IntRange(1, 65_535),
)
@flag("--no-browser", "Only print the link.")
@connection_options
def ui(connection: ConnectionSettings, port: int | None, no_browser: bool) -> None:
    """Open the web UI in a browser.

    The node of a dir: address has no port, so this command serves its UI until Ctrl-C. The link
    contains a secret, without which no other user of this machine gets in.
    """
    if is_directory(connection.urls[0]):
        with only_existing(), exit_on_error(OSError):
            asyncio.run(_serve(connection, port or 0, no_browser))
        return
    if port is not None:
        raise click.UsageError(
            "--port requires a dir: address; other nodes serve the UI themselves"
        )
    link = f"{connection.urls[0]}/ui/"
    click.echo(f"web UI: {link}")
    if not no_browser:
        webbrowser.open(link)


async def _serve(connection: ConnectionSettings, port: int, no_browser: bool) -> None:
    from timeball.client.cli.ui_proxy import serving  # both are slow to import
    from timeball.client.worker.signals import on_stop_signal

    stopped = asyncio.Event()
    async with Client(connection) as client:
        await client.cluster()
        async with serving(connection.urls[0], port) as link:
            with on_stop_signal(stopped.set), tempfile.TemporaryDirectory() as private:
                click.echo(f"web UI: {link}\nPress Ctrl-C to stop.")
                if not no_browser:
                    _open_privately(link, Path(private, "timeball.html"))
                await stopped.wait()


def _open_privately(link: str, page: Path) -> None:
    """Open a page that leads to the link, because every user can read a browser's arguments."""
    page.write_text(f'<!doctype html><meta http-equiv="refresh" content="0;url={link}">', "ascii")
    threading.Thread(target=webbrowser.open, args=[page.as_uri()], daemon=True).start()
