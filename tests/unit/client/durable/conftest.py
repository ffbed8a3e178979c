"""Provides `checkout`."""

from support.tasks.checkouts import checkout

__all__ = ["checkout"]
