"""Named limits for tasks of Django's Tasks API, whose decorator takes no options of a backend."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from timeball.client.definitions.named_limits import AnyLimit, Limit, as_limits, resolve_limits
from timeball.client.messages import LimitUse
from timeball.client.runtime.django_project import DjangoTaskLike
from timeball.client.runtime.signatures import signature_of

_ATTRIBUTE = "timeball_limits"


def limited[F: Callable[..., Any]](*limits: AnyLimit) -> Callable[[F], F]:
    """Give a Django task named limits. Put it below Django's `@task`.

    Raises TypeError if a limit names an argument that the function lacks.
    """
    checked = as_limits(limits)

    def decorate(function: F) -> F:
        # Django's `@task` returns an object that cannot be called, so this detects the wrong order.
        if not callable(function):
            raise TypeError("put @limited(...) below @task, directly on the function")
        for limit in checked:
            if isinstance(limit, Limit):
                limit.check_arguments(signature_of(function), function.__qualname__)
        # The function itself carries the limits, so that every copy that `using` makes has them.
        setattr(function, _ATTRIBUTE, (*getattr(function, _ATTRIBUTE, ()), *checked))
        return function

    return decorate


def declared_limits(task: DjangoTaskLike) -> tuple[AnyLimit, ...]:
    """Return what `limited` has given a Django task."""
    return getattr(task.func, _ATTRIBUTE, ())


def limits_of(
    task: DjangoTaskLike, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[LimitUse, ...]:
    """Return the keys and costs of a call. Raises TypeError if the arguments do not fit."""
    if not (limits := declared_limits(task)):
        return ()
    return resolve_limits(limits, by_name(task, args, kwargs))


def by_name(task: DjangoTaskLike, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of a call, with the defaults. Raises TypeError if they do not fit."""
    context = [None] if task.takes_context else []
    bound = signature_of(task.func).bind(*context, *args, **kwargs)
    bound.apply_defaults()
    # `bound` nests the arguments that `**kwargs` collects, but a key may come from one of them.
    return {**kwargs, **bound.arguments}
