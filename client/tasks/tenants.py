"""Takes a job's tenant from the argument that its task or its app names."""

import inspect
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from timeball.client.api.inheritance import with_derived
from timeball.client.definitions.sensitive import whole_strings
from timeball.client.messages import tenant_text
from timeball.client.messages.validation import suggestion
from timeball.client.tasks.arguments import Parameters, takes_argument

_WITHOUT = "give the task tenant=None, or the name of another argument"


class TenantArgument(NamedTuple):
    """Where the calls of a task have their tenant: `org_id`, or a field such as `order.org_id`."""

    task: str
    path: str
    is_optional: bool = False
    """Whether an object may lack the field, as the items of a batch may that of their app."""

    @property
    def name(self) -> str:
        """The argument."""
        return self.path.partition(".")[0]

    def value_in(self, arguments: Mapping[str, Any]) -> str:
        """Return the tenant of a call; "" if its argument is None. Raises TypeError."""
        value: Any = arguments
        try:
            for name in self.path.split("."):
                if isinstance(value, Mapping):
                    value = value.get(name)
                elif value is not None:
                    value = getattr(value, name, None) if self.is_optional else getattr(value, name)
            return "" if value is None else tenant_text(value)
        except (AttributeError, TypeError) as error:
            raise TypeError(
                f"{self.task}: {self.path!r} cannot be the tenant ({error}); or {_WITHOUT}"
            ) from None


def checked_path(given: object, owner: str) -> str:
    """Return the option `tenant` of an app or a task. Raises TypeError."""
    if not isinstance(given, str) or not all(map(str.isidentifier, given.split("."))):
        raise TypeError(
            f'{owner}: tenant takes the name of an argument, such as "org_id", got {given!r}; to '
            "give one job a tenant, use with_options(tenant=...)"
        )
    return given


def tenant_argument(
    task: str, path: str, signature: inspect.Signature, *, is_own: bool
) -> TenantArgument | None:
    """Return None if the function lacks its app's argument; raise TypeError for its own."""
    argument = TenantArgument(task, path)
    if takes_argument(signature, argument.name):
        return argument
    if is_own:
        raise TypeError(
            f"task {task!r}: its tenant is the argument {argument.name!r}, but the function has no "
            f"such parameter{suggestion(argument.name, signature.parameters)}"
        )
    return None


def refuse_sensitive(argument: TenantArgument | None, sensitive: Collection[str]) -> None:
    """Raise TypeError if the tenant, which no list masks, would be a sensitive argument."""
    if argument is not None and argument.name in sensitive:
        raise TypeError(
            f"task {argument.task!r}: the sensitive argument {argument.name!r} cannot be the "
            f"tenant, which lists and searches show; {_WITHOUT}"
        )


def with_tenant(
    options: Mapping[str, Any],
    argument: TenantArgument | None,
    parameters: Parameters,
    sent: Mapping[str, Any],
    later: Collection[str] = (),
) -> Mapping[str, Any]:
    """Add the tenant of a call. `later` names the arguments that are other steps' results."""
    arguments = {**parameters.defaults, **sent}
    if (stated := options.get("tenant")) is not None:
        if stated and whole_strings(parameters.sensitive, arguments).is_repeated_in(stated):
            raise TypeError(
                "a sensitive argument cannot be the tenant, which lists and searches show"
            )
        return options
    if argument is None:
        return options
    if argument.name in later:
        raise TypeError(
            f"{argument.task}: its tenant is the argument {argument.name!r}, which is another "
            "step's output and so not known yet; use with_options(tenant=...), or let that step "
            "add this one with context.add_steps"
        )
    tenant = argument.value_in(arguments)
    return with_derived(options, {"tenant": tenant} if tenant else {})
