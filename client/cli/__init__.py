"""The `timeball` command line."""

from timeball.client.cli.app import main

__all__ = ["main"]
