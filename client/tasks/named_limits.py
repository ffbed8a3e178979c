"""The named limits of apps and tasks: `App.limit`, and the keys and costs of a task's call."""

import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from timeball.client.api.queues import expect_limit
from timeball.client.definitions.named_limits import Limit, as_limits, resolve_limits
from timeball.client.definitions.sensitive import Masker
from timeball.client.definitions.times import normalized
from timeball.client.messages import DeclaredLimit, LimitUse, RateLimit
from timeball.client.messages.validation import validated
from timeball.client.tasks.app_base import AppBase
from timeball.client.tasks.arguments import Parameters


class LimitMethods(AppBase):
    """A base of `App`."""

    _tasks: Mapping[str, object]

    def limit(
        self,
        name: str,
        *,
        max_concurrency: int | None = None,
        rate_limit: RateLimit | None = None,
        sensitive: bool = False,
        per_tenant: bool = False,
        all_tasks: bool = False,
    ) -> Limit:
        """Declare a limit that any tasks and queues can share: ``@app.task(limits=[limit])``.

        It sends nothing itself; the app's workers apply it when they start. Each key of the limit
        gets this allowance, unless it has been given its own.

        Args:
            name: The limit's name, which is unique in the cluster.
            max_concurrency: The most jobs that run at once, across all workers.
            rate_limit: The most cost that starts in any period. A job costs 1 by default.
            sensitive: Send each key as its SHA-256 digest, because the keys are secrets.
            per_tenant: The key is the job's tenant. A job without one passes the limit.
            all_tasks: Add it to the limits of each task of the app, unless that has `limits=None`.

        Raises:
            ValueError: A value is invalid, or the app already declares this name differently.
                With `all_tasks`, the app has tasks already.
        """
        limit = Limit(name, sensitive=sensitive, per_tenant=per_tenant)
        if max_concurrency is None and rate_limit is None:
            raise ValueError(f"limit {name!r} needs max_concurrency, rate_limit or both")
        given = normalized(DeclaredLimit(name, self.name, max_concurrency, rate_limit, sensitive))
        limit.declaration = validated(given, f"limit {name!r}")
        limit.is_for_all_tasks = all_tasks
        # A reload may bring other values. Two calls in the same code would contradict each other.
        origin = sys._getframe(1).f_globals.get("__spec__")
        old, old_origin = self._limits.get(name, (limit, None))
        if vars(old) != vars(limit) and not is_reload(origin, old_origin):
            raise ValueError(f"app {self.name!r} declares limit {name!r} twice: use one call")
        if all_tasks and self._tasks and old is limit:
            raise ValueError(f"limit {name!r} is for all tasks, so declare it before the first")
        self._limits[name] = limit, origin
        # An enqueue may precede the first worker, and must not warn that the limit is undeclared.
        expect_limit(name)
        return limit


def with_limits_of_all(limits: object, others: Iterable[Any]) -> tuple[Limit | LimitUse, ...]:
    """Add those of `others` that are for all tasks, unless `limits` has a use of its own."""
    own = as_limits(limits)
    names = {limit.name for limit in own}
    shared = [one for one in others if isinstance(one, Limit) and one.is_for_all_tasks]
    return as_limits([*own, *(one for one in shared if one.name not in names)])


def is_reload(spec: object, earlier: object) -> bool:
    """Return whether two `__spec__`s belong to different imports of one module."""
    return spec is not earlier and getattr(spec, "name", None) == getattr(earlier, "name", None)


def check_limits(limits: object, parameters: Parameters, task: str) -> None:
    """Raise TypeError if a limit names an argument that the task lacks, or would reveal one."""
    for limit in as_limits(limits):
        if isinstance(limit, Limit):
            limit.check_arguments(parameters.signature, task)
            limit.check_sensitive(parameters.sensitive, task)


def limits_of_call(
    limits: Iterable[Any],
    parameters: Parameters,
    sent: Mapping[str, Any],
    later: Collection[str] = (),
) -> tuple[LimitUse, ...]:
    """Return the limits of a call. `later` names the arguments that are other steps' results."""
    limits = as_limits(limits)
    # A call that omits an argument must get the same key as one that passes its default.
    arguments = {k: v for k, v in {**parameters.defaults, **sent}.items() if k not in later}
    for limit in limits:
        if unknown := set(later).intersection(getattr(limit, "arguments", ())):
            name = unknown.pop()
            raise TypeError(
                f"limit {limit.name!r} uses the argument {name!r}, which is another step's output "
                "and so not known yet; use with_options(limits=...), or run.acquire in the task"
            )
    names = parameters.sensitive
    # Keys and costs are shown without a mask, so none may reveal a sensitive argument.
    masker = Masker(names, arguments, public=parameters.fixed_costs) if names else None
    return resolve_limits(limits, arguments, masker)


def with_call_limits(
    options: Mapping[str, Any],
    parameters: Parameters,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
) -> Mapping[str, Any]:
    """Return a task's options with the keys and costs of one call."""
    if not options.get("limits"):
        return options
    sent = parameters.bind(args, kwargs or {})
    return {**options, "limits": limits_of_call(options["limits"], parameters, sent)}
