"""The command line `timeball`."""

from timeball.client.cli.main import main

__all__ = ["main"]
