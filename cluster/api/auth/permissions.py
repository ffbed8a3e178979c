"""The permissions that endpoints declare, and the roles that grant them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import get_args

from timeball.client.messages import ApiKeyRole


@dataclass(frozen=True)
class Permission:
    """What a key needs in order to call an endpoint."""

    roles: tuple[ApiKeyRole, ...]
    """Any one of these roles grants it."""
    cluster_wide: bool = False
    """If true, a key that is limited to queues is refused. If false, the handler must confine such
    a key to its queues, by reaching jobs and queues only through `Call`."""


PUBLIC = Permission(())
"""No key is needed."""
ANY_KEY = Permission(get_args(ApiKeyRole))
SUBMIT = Permission(("submit", "admin"))
WORK = Permission(("work", "admin"))
WORK_OR_SUBMIT = Permission(("submit", "work", "admin"))
READ = Permission(("read", "admin"))
READ_OR_SUBMIT = Permission(("submit", "read", "admin"))
"""For lookups of a single object, which a submitter needs to follow its own jobs."""
WORK_OR_READ = Permission(("work", "read", "admin"))
ADMIN = Permission(("admin",))
READ_CLUSTER = Permission(("read", "admin"), cluster_wide=True)
ADMIN_CLUSTER = Permission(("admin",), cluster_wide=True)
