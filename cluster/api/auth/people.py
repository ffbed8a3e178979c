"""What a person may do: the grants of their groups, each of which is one role in some queues.

Roles and queues are never combined across grants. A request runs in the queues of only those
grants that have its permission, so a reader of all queues who operates one operates only that one.
"""

# Compiled with mypyc.

from collections.abc import Callable, Sequence

from timeball.client.errors import PermissionDenied
from timeball.cluster.api.auth.permissions import Permission, Principal
from timeball.cluster.config.schema import Grant
from timeball.cluster.state.schema.api_keys import LIMIT_GRANT, Scope, in_scope, split_scope


class Person(Principal):
    """A signed-in person, as the requests that need one permission see them."""

    def __init__(
        self,
        name: str,
        grants: Sequence[Grant],
        permission: Permission,
        revalidate: Callable[[], None],
    ) -> None:
        """Raises PermissionDenied unless one of the grants has the permission."""
        self.name = name
        self.grants = grants
        scope = self._scope_of(permission)
        if scope is None:
            raise self._lacks(permission)
        # Handlers confine a request by its one `scope`, as for an API key. So a person is built
        # again for each request, with the queues in which they have that endpoint's permission.
        super().__init__(name, (), scope, revalidate)
        self.is_person = True
        if self.scope is not None:
            self.scope.holder = f"this request of {name}"
        self.roles = frozenset(one.role for one in grants if self.has(Permission((one.role,))))
        """The roles that hold in every queue of `scope`."""

    def has(self, permission: Permission) -> bool:
        """Return whether the person has a permission in all that this request can reach."""
        granted = self._scope_of(permission)
        # A handler that asks for a further permission uses it anywhere in the request's scope. So a
        # grant for some queues is not enough for a request that reaches all.
        if not granted or self.scope is None:
            return granted == ()
        queues, limits = split_scope(granted)
        # To `in_scope` no patterns mean everything, but a grant without limits gives none.
        return all(map(in_scope(queues), self.scope.patterns)) and all(
            limits and in_scope(limits)(limit) for limit in self.scope.limits
        )

    def require(self, permission: Permission) -> None:
        """Raise PermissionDenied unless the person has a permission."""
        if not self.has(permission):
            raise self._lacks(permission)

    def _scope_of(self, permission: Permission) -> Scope | None:
        """Return where the person has a permission: empty for everywhere, None for nowhere."""
        grants = [grant for grant in self.grants if grant.role in permission.roles]
        if any(not grant.queues for grant in grants):
            return ()
        if permission.cluster_wide or not grants:
            return None
        queues = [queue for grant in grants for queue in grant.queues]
        limits = [LIMIT_GRANT + limit for grant in grants for limit in grant.limits]
        return (*queues, *limits)

    def _lacks(self, permission: Permission) -> PermissionDenied:
        if not self.grants:
            return PermissionDenied(
                f"{self.name} is signed in, but has no role in this cluster: ask an admin to add"
                " one of your groups to [[auth.sso.grants]]"
            )
        where = " in all queues" if permission.cluster_wide else ""
        held = [f"{one.role} in {', '.join(one.queues) or 'all queues'}" for one in self.grants]
        return PermissionDenied(
            f"this request needs the role {' or '.join(permission.roles)}{where}; {self.name} has"
            f" {' and '.join(held)}"
        )
