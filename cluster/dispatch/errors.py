"""The errors with which dispatch rejects a claim or a heartbeat."""

from __future__ import annotations


class NotServing(Exception):
    """This node is not the leader, or no longer is. Nothing was granted; retry on the leader."""


class TooManyClaims(Exception):
    """The limit on waiting claims is reached; retry later."""
