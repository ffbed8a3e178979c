"""Provides the `history_nodes` fixture."""

from support.archive.history_nodes import history_nodes

__all__ = ["history_nodes"]
