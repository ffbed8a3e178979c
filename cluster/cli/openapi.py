"""`timeball openapi`."""

import click
import msgspec

from timeball.cluster.api.openapi import document


@click.command()
def openapi() -> None:
    """Print the OpenAPI 3.1 document of the HTTP API."""
    click.echo(msgspec.json.format(document(), indent=2))
