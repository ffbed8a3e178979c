"""What the cluster stores about its identities; see `indexes.identities`."""

import msgspec


class Identity(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What tells a cluster from any other, from its founding, restore or recovery on."""

    name: str
    first_job: int
    """The next job id when it was adopted."""
    since_ms: int
    """The log time at which it was adopted."""
