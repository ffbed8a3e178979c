"""The authenticated caller of a request: its key's roles, and the queues that it is limited to."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from hashlib import blake2b

from msgspec.structs import replace

from timeball.client import messages
from timeball.client.errors import PermissionDenied
from timeball.cluster.api.auth.permissions import Permission
from timeball.cluster.state.indexes.sorted_names import SortedNames
from timeball.cluster.state.schema.api_keys import in_scope


class QueueScope:
    """The queues that a key is limited to: exact names, and prefixes that end in `*`."""

    def __init__(self, patterns: Sequence[str]) -> None:
        self.patterns = tuple(sorted(set(patterns)))
        self.allows = in_scope(self.patterns)
        """Whether a queue is in scope. Cluster-wide events have no queue, and are not."""
        digest = blake2b(" ".join(self.patterns).encode(), digest_size=12).hexdigest()
        self.request_id_prefix = f"{digest}:"
        """Puts the key's request ids into a namespace of their own. It depends on the patterns
        alone, so a retry is still recognised after the key was replaced by an equal one."""

    def require(self, queue: str, prefix: str = "") -> None:
        """Raise PermissionDenied unless the queue is in scope, whether or not it exists."""
        if not self.allows(queue):
            raise PermissionDenied(
                f"{prefix}queue: this API key may not use queue {queue[:80]!r}; it is limited to"
                f" {', '.join(self.patterns)}"
            )

    def confine(self, job: messages.NewJob, prefix: str, header_key: str = "") -> messages.NewJob:
        """Check a new job's queue, and make its idempotency key local to that queue.

        A cluster-wide idempotency key would reveal, or block, the jobs of other queues.
        """
        self.require(job.queue, prefix)
        if not (job.idempotency_key or header_key):
            return job
        rule = replace(job.idempotency or messages.Idempotency(), scope="queue")
        return replace(job, idempotency=rule)

    def names_after(self, names: SortedNames, after: str, limit: int) -> Iterable[str]:
        """Return names in scope, including the first `limit` of them that sort after `after`."""
        for pattern in self.patterns:
            stem = pattern.removesuffix("*")
            wanted = limit if pattern.endswith("*") else 1
            found = names.starting_at(stem, wanted) if stem > after else names.after(after, wanted)
            yield from filter(self.allows, found)


class Principal:
    """One API key that has been authenticated. It never holds the key's text."""

    def __init__(
        self,
        name: str,
        roles: Sequence[str],
        queues: Sequence[str] = (),
        revalidate: Callable[[], None] = lambda: None,
    ) -> None:
        self.name = name
        self.roles = frozenset(roles)
        self.scope = QueueScope(queues) if queues else None
        """None if the key may use every queue."""
        self.revalidate = revalidate
        """Raises a TimeballError if the key can no longer be honoured."""

    def has(self, permission: Permission) -> bool:
        """Return whether the key has a permission."""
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
