"""Lowers the threshold of a crowded leader, which no setting does."""

import sys

if "server" in sys.orig_argv:
    from msgspec.structs import force_setattr

    from timeball.cluster.server import node

    force_setattr(node.DISPATCH, "crowded_leases_per_s", 20)
