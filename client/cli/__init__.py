"""The command line `timeball`."""

from timeball.client.cli.app import main

__all__ = ["main"]
