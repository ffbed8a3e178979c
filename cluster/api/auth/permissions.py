"""The permissions that endpoints declare, and the API keys whose roles grant them."""

# Compiled with mypyc.

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import get_args

from timeball.client.errors import PermissionDenied
from timeball.client.messages import ApiKeyRole
from timeball.cluster.services.scope import QueueScope


@dataclass(frozen=True)
class Permission:
    """What a key needs in order to call an endpoint."""

    roles: tuple[ApiKeyRole, ...]
    """Any one of these roles grants it."""
    cluster_wide: bool = False
    """If true, a key that is limited to queues is refused. If false, the handler must confine such
    a key to its queues, by reaching jobs and queues only through `ApiCall`."""


PUBLIC = Permission(())
"""No key is needed."""
ANY_KEY = Permission(get_args(ApiKeyRole))
# A key for backups may download them and nothing else, not even the cluster's status.
ANY_BUT_BACKUP = Permission(tuple(role for role in ANY_KEY.roles if role != "backup"))
SUBMIT = Permission(("submit", "admin"))
WORK = Permission(("work", "admin"))
# Workers and submitting programs both declare schedules.
WORK_OR_SUBMIT = Permission(("submit", "work", "admin"))
HOLD = Permission(("submit", "work", "operate", "admin"))
"""For holding a named limit, which programs do after a 429, and people during an incident."""
READ = Permission(("read", "operate", "admin"))
READ_OR_SUBMIT = Permission(("submit", "read", "operate", "admin"))
"""For lookups of a single object, which a submitter needs to follow its own jobs."""
# Both an autoscaler and a worker that stops when its queue is empty read the queue's slots.
WORK_OR_READ = Permission(("work", "read", "operate", "admin"))
OPERATE = Permission(("operate", "admin"))
OPERATE_OR_SUBMIT = Permission(("submit", "operate", "admin"))
"""For pausing, cancelling and continuing, which a submitter does to its own jobs."""
REVEAL = Permission(("submit", "operate", "admin"))
"""For a job's sensitive arguments. Programs that monitor have the role `read`, and need none."""
ADMIN = Permission(("admin",))
READ_CLUSTER = Permission(("read", "operate", "admin"), cluster_wide=True)
BACKUP = Permission(("backup", "admin"), cluster_wide=True)
OPERATE_CLUSTER = Permission(("operate", "admin"), cluster_wide=True)
ADMIN_CLUSTER = Permission(("admin",), cluster_wide=True)


class Principal:
    """One API key that has been authenticated. It never holds the key's text."""

    def __init__(
        self,
        name: str,
        roles: Sequence[str],
        queues: Sequence[str] = (),
        revalidate: Callable[[], None] = lambda: None,
    ) -> None:
        self.is_person = False
        self.name = name
        self.roles = frozenset(roles)
        self.scope = QueueScope(queues) if queues else None
        """None if the key may use every queue."""
        # A long poll or a stream may outlast its key, so it is checked again while it is open.
        self.revalidate = revalidate
        """Raises a TimeballError if the key can no longer be honoured."""

    def has(self, permission: Permission) -> bool:
        if permission.cluster_wide and self.scope is not None:
            return False
        return not self.roles.isdisjoint(permission.roles)

    def require(self, permission: Permission) -> None:
        """Raise PermissionDenied unless the key has a permission."""
        if self.has(permission):
            return
        if self.roles.isdisjoint(permission.roles):
            raise PermissionDenied(
                f"this request needs the role {' or '.join(permission.roles)}; API key"
                f" {self.name!r} has {' and '.join(sorted(self.roles))}"
            )
        raise PermissionDenied(
            f"this request concerns the whole cluster; API key {self.name!r} is limited to some"
            " queues"
        )
