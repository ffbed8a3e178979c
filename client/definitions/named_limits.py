"""`Limit`: a named limit in code, and how a call gives it a key and a cost.

The caller computes both, and sends them beside the payload as a `LimitUse`. Lists and logs mask a
task's sensitive arguments, but show keys and costs as they are. So a key or a cost that repeats
such an argument is refused. A `Masker` has a call's sensitive values, and recognises them.
"""

import copy
import hashlib
import inspect
import math
import numbers
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import date, datetime
from enum import Enum
from typing import Any, NamedTuple, cast
from urllib.parse import unquote
from uuid import UUID

from msgspec import UNSET

from timeball.client.definitions.sensitive import Masker, as_key_part
from timeball.client.errors import InvalidRequest
from timeball.client.messages import (
    MAX_COST,
    MAX_JOB_LIMITS,
    MAX_LIMIT_KEY,
    NAME_RULE,
    PER_TENANT,
    QUEUE_NAME,
    DeclaredLimit,
    LimitUse,
    TaskLimit,
    tenant_text,
)
from timeball.client.messages.validation import suggestion
from timeball.client.runtime.signatures import signature_of

_KEY_TYPES = "a string, an integer, a UUID, a date, an enum, None or a tuple of those"
_CUT_MARK = re.compile(r"(%2?)?#[0-9a-f]{32}\Z")
"""The end of a key that was too long, with the escape that the cut has split, if any."""
_REMEDIES = {
    "key": "declare the limit with sensitive=True, so that only digests of its keys are sent",
    "cost": "a limit's usage is visible, so take the cost from an argument that is not sensitive, "
    "or compute a coarser number in a function",
}


class _FromCall(NamedTuple):
    """A value that `compute` derives from the arguments `names`; None stands for all of them."""

    names: tuple[str, ...] | None
    compute: Callable[..., object]
    text: str
    is_path: bool = False

    def value(self, arguments: Mapping[str, Any]) -> object:
        names = arguments if self.names is None else self.names
        return self.compute(**{name: arguments[name] for name in names})


class Limit:
    """A named limit, with the key and the cost of one use. `App.limit` declares one.

    ``Limit("tokens")`` refers to a limit that another program or an operator has set. The methods
    return a copy, and can be chained: ``tenant.per("customer").cost(5)``.

    Args:
        name: The limit's name.
        sensitive: Send each key as its SHA-256 digest. All users of the limit must agree on this.
        per_tenant: The key is the job's tenant. A job without one passes the limit.

    Attributes:
        name: The limit's name.
    """

    def __init__(self, name: str, *, sensitive: bool = False, per_tenant: bool = False) -> None:
        if not isinstance(name, str) or not re.fullmatch(QUEUE_NAME, name):
            raise ValueError(f"the name of a limit must be {NAME_RULE}, got {name!r}")
        if sensitive and per_tenant:
            raise ValueError(f"limit {name!r} cannot be sensitive, because a tenant is no secret")
        self.name = name
        self.sensitive = sensitive
        self.declaration: DeclaredLimit | None = None
        self.is_for_all_tasks = False
        self._key: str | _FromCall | None = PER_TENANT if per_tenant else None
        self._cost: float | _FromCall = 1

    def __repr__(self) -> str:
        shown = ""
        if isinstance(self._key, _FromCall):
            shown = f" per {self._key.text!r}"
        elif self._key is not None:
            shown = f" key {self._key!r}"
        return f"<limit {self.name!r}{shown}, cost {getattr(self._cost, 'text', self._cost)}>"

    def per(self, argument: str | Callable[..., object], /) -> Limit:
        """Give each value of a task's argument an allowance of its own.

        `argument` is its name, a path such as "order.customer", or a function whose parameters are
        named after the arguments that it needs. The value becomes a key as in `key`.
        """
        return self._with(_key=self._from_call(argument, "per"))

    def key(self, value: object, /) -> Limit:
        """Use the allowance of this key: ``tenant.key("acme")``.

        A key is text, so 42 and "42" are the same key, as are a UUID and its string, and an enum
        and its value. A tuple's parts are joined with "/". None is the key of jobs without one.
        Raises TypeError for any other type.
        """
        if self._key == PER_TENANT:
            value = tenant_text(value)
        return self._with(_key=self._key_text(value))

    def cost(self, amount: float | str | Callable[..., float], /) -> Limit:
        """Charge this much to the rate, instead of 1. It is rounded up, to at least 1.

        `amount` is a number, or comes from a task's arguments as in `per`.

        If a function's result equals a sensitive number, it is called again with other numbers to
        rule out a coincidence.
        """
        if self.declaration is not None and self.declaration.rate_limit is None:
            raise ValueError(f"limit {self.name!r} has no rate_limit, so a cost would do nothing")
        if isinstance(amount, str) or callable(amount):
            return self._with(_cost=self._from_call(amount, "cost"))
        return self._with(_cost=self._checked_cost(amount))

    @property
    def has_key(self) -> bool:
        """Whether `per` or `key` has chosen a key."""
        return self._key is not None

    @property
    def key_arguments(self) -> tuple[str, ...]:
        """The arguments that the key is known to come from."""
        return (self._key.names or ()) if isinstance(self._key, _FromCall) else ()

    @property
    def arguments(self) -> tuple[str, ...]:
        """The arguments that the key or the cost is known to come from."""
        of_cost = (self._cost.names or ()) if isinstance(self._cost, _FromCall) else ()
        return (*self.key_arguments, *of_cost)

    def check_arguments(self, signature: inspect.Signature, task: str) -> None:
        """Raise TypeError if the key or the cost comes from an argument that a task lacks."""
        parameters = signature.parameters
        if any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
            return
        for name in self.arguments:
            if name not in parameters:
                raise TypeError(
                    f"task {task!r}: limit {self.name!r} uses the argument {name!r}, but the "
                    f"function has no such parameter{suggestion(name, parameters)}"
                )

    def check_sensitive(self, names: Collection[str], task: str) -> None:
        """Raise TypeError if the key or the cost would show one of these arguments in any call."""
        shown = [("key", name) for name in self.key_arguments if not self.sensitive]
        for part, name in (*shown, ("cost", self._cost_argument)):
            if name in names:
                raise TypeError(
                    f"task {task!r}: the {part} of limit {self.name!r} would show the sensitive "
                    f"argument {name!r}; {_REMEDIES[part]}"
                )

    def use(
        self, arguments: Mapping[str, Any] | None = None, masker: Masker | None = None
    ) -> LimitUse:
        """Return the key and the cost for a call. Raises TypeError or `InvalidRequest`.

        Neither may show one of the call's sensitive arguments, which `masker` has.
        """
        key = self._key or ""
        cost = self._cost
        # A cost that is a sensitive argument, or a field of one, would show it in every call.
        if masker is not None and self._cost_argument in masker.names:
            raise self._would_show("cost")
        if isinstance(key, _FromCall):
            key = self._key_text(self._value(key, arguments))
            if key == PER_TENANT:  # a customer must not pass the limit by choosing this name
                key += "#"
        if isinstance(cost, _FromCall):
            cost = self._checked_cost(self._value(cost, arguments))
        if masker is not None:
            # A sensitive limit sends only a digest of the key, which shows nothing.
            # Costs have no digest.
            if not self.sensitive and _key_shows(key, masker):
                raise self._would_show("key")
            if self._cost_shows(cost, arguments or {}, masker):
                raise self._would_show("cost")
        return LimitUse(self.name, key, _rounded(cost))

    def for_declaration(self) -> TaskLimit:
        """Return this use as the cluster can repeat it for a call from another language."""
        key = self._key
        cost = self._cost
        if any(isinstance(each, _FromCall) and not each.is_path for each in (key, cost)):
            # A node can follow a path, but cannot run a Python function.
            return TaskLimit(self.name, sensitive=self.sensitive, computed=True)
        return TaskLimit(
            name=self.name,
            key="" if isinstance(key, _FromCall) else key or "",
            cost=1 if isinstance(cost, _FromCall) else _rounded(cost),
            key_from=key.text if isinstance(key, _FromCall) else "",
            cost_from=cost.text if isinstance(cost, _FromCall) else "",
            sensitive=self.sensitive,
        )

    @property
    def _cost_argument(self) -> str | None:
        """The argument that is the cost, or has it as a field."""
        cost = self._cost
        return cost.text.partition(".")[0] if isinstance(cost, _FromCall) and cost.is_path else None

    def _cost_shows(self, cost: float, arguments: Mapping[str, Any], masker: Masker) -> bool:
        if isinstance(source := self._cost, _FromCall):
            # A cost that comes only from other arguments can equal a sensitive
            # number just by chance.
            if source.names and masker.names.isdisjoint(source.names):
                return False
            if masker.is_returned_by(source.value, arguments, cost):
                return True
        return masker.has_number(cost)

    def _would_show(self, part: str) -> TypeError:
        return TypeError(
            f"the {part} of limit {self.name!r} would show a sensitive argument; {_REMEDIES[part]}"
        )

    def _with(self, **changes: object) -> Limit:
        changed = copy.copy(self)
        vars(changed).update(changes)
        return changed

    def _value(self, source: _FromCall, arguments: Mapping[str, Any] | None) -> object:
        if arguments is None:
            raise TypeError(
                f"limit {self.name!r} takes {source.text!r} from a task's arguments, but there are "
                "none here; pass the value with .key(value) or .cost(number)"
            )
        for name in source.names or ():
            if name not in arguments:
                raise TypeError(f"limit {self.name!r} needs the argument {name!r}; pass it")
        return source.value(arguments)

    def _from_call(self, source: object, method: str) -> _FromCall:
        if isinstance(source, str):
            name, *path = source.split(".")
            return _FromCall(
                (name,), lambda **one: self._follow(one[name], path, source), source, is_path=True
            )
        if not callable(source):
            raise TypeError(
                f"limit {self.name!r}: {method} takes an argument's name or a function, got "
                f"{type(source).__name__}; for a fixed key, use .key(value)"
            )
        parameters = signature_of(source).parameters.values()
        if inspect.iscoroutinefunction(source) or any(
            each.kind in (each.POSITIONAL_ONLY, each.VAR_POSITIONAL) for each in parameters
        ):
            raise TypeError(
                f"limit {self.name!r}: {method} takes a plain function whose parameters are named "
                "after the task's, such as `lambda prompt: len(prompt)`"
            )
        takes_all = any(each.kind is each.VAR_KEYWORD for each in parameters)
        names = None if takes_all else tuple(each.name for each in parameters)
        return _FromCall(names, source, getattr(source, "__name__", "function"))

    def _follow(self, value: Any, path: list[str], text: str) -> object:
        for field in path:
            try:
                value = value[field] if isinstance(value, Mapping) else getattr(value, field)
            except KeyError, AttributeError:
                raise TypeError(f"limit {self.name!r}: the arguments have no {text!r}") from None
        return value

    def _key_text(self, value: object) -> str:
        if isinstance(value, tuple):
            # The parts are escaped, so that ("a/b", "c") and ("a", "b/c") stay different keys.
            text = "/".join(as_key_part(self._part(each)) for each in value)
        else:
            text = self._part(value)
        encoded = text.encode(errors="surrogatepass")
        if text and self.sensitive:  # the empty key, of jobs without one, stays empty
            # A node computes the same digest for a call by name, so it can have no salt.
            return hashlib.sha256(encoded).hexdigest()
        readable = text.encode(errors="replace").decode()
        if readable == text and len(text) <= MAX_LIMIT_KEY:
            return text
        # The digest keeps apart the keys that differ only after the cut, or in a lone surrogate.
        return f"{readable[: MAX_LIMIT_KEY - 33]}#{hashlib.sha256(encoded).hexdigest()[:32]}"

    def _part(self, value: object) -> str:
        if isinstance(value, Enum):
            value = value.value
        if value is None:
            return ""
        if isinstance(value, str):
            # This gives the plain text of a subclass, whatever its own `__str__` returns.
            return str.__str__(value)
        if isinstance(value, bool):  # before the integers, which include it
            return "true" if value else "false"
        if isinstance(value, numbers.Integral):
            return str(int(value))
        if isinstance(value, UUID | date) and not isinstance(value, datetime):
            return str(value)
        raise TypeError(
            f"limit {self.name!r}: a key is {_KEY_TYPES}, got {type(value).__name__}; choose a "
            'field, as in per("order.customer"), or convert it in a function'
        )

    def _checked_cost(self, amount: Any) -> float:
        if isinstance(amount, bool) or not isinstance(amount, numbers.Real):
            raise TypeError(f"limit {self.name!r}: a cost is a number, got {type(amount).__name__}")
        if not 0 <= float(amount) <= MAX_COST:
            detail = f"the cost for limit {self.name!r} must be 0 to {MAX_COST:,}"
            raise InvalidRequest.at("limits", detail)
        return cast(float, amount)


def _rounded(cost: float) -> int:
    return max(math.ceil(float(cost)), 1)


def _key_shows(key: str, masker: Masker) -> bool:
    """Look through the cut and the escapes of `_key_text`: a `LimitUse` has only their result."""
    kept = _CUT_MARK.sub("", key)
    is_cut = kept != key and len(key) == MAX_LIMIT_KEY
    return any(masker.is_in(text, is_cut=is_cut) for text in {key, kept, unquote(kept)})


AnyLimit = Limit | LimitUse | str
"""An item of the option `limits`. A string is a limit's name."""


def as_limits(given: object) -> tuple[Limit | LimitUse, ...]:
    """Check the option `limits`. Raises TypeError or ValueError."""
    if given is None:
        return ()
    # A string or a dict is iterable too, and would be taken apart into names of limits.
    if isinstance(given, AnyLimit | Mapping) or not isinstance(given, Iterable):
        raise TypeError(f"limits takes a list, such as [{given!r}]")
    limits = tuple(Limit(each) if isinstance(each, str) else each for each in given)
    for each in limits:
        if not isinstance(each, Limit | LimitUse):
            raise TypeError(f"limits takes what app.limit(...) returns, got {each!r}")
    if len(limits) > MAX_JOB_LIMITS:
        raise ValueError(f"a job can have at most {MAX_JOB_LIMITS} limits, got {len(limits)}")
    return limits


def fixed_costs(limits: object) -> set[float]:
    """Return the costs in the option `limits` that are the same for every call."""
    costs = [each._cost if isinstance(each, Limit) else each.cost for each in as_limits(limits)]
    # A masker takes these as public: a constant in the code cannot come from an argument.
    return {cost for cost in costs if not isinstance(cost, _FromCall)}


def resolve_limits(
    limits: Iterable[AnyLimit],
    arguments: Mapping[str, Any] | None = None,
    masker: Masker | None = None,
) -> tuple[LimitUse, ...]:
    """Return limits as they are sent. `arguments` are those of a task's call, with defaults."""
    uses = []
    for one in as_limits(limits):
        if isinstance(one, LimitUse) and masker is not None:
            Limit(one.name).key(one.key).cost(one.cost).use(masker=masker)  # only for its checks
        uses.append(one.use(arguments, masker) if isinstance(one, Limit) else one)
    return tuple(uses)


def name_and_key(limit: AnyLimit, key: object = UNSET) -> tuple[str, str | None]:
    """Return what a change of a limit applies to. The key is None for the whole limit."""
    if isinstance(limit, LimitUse):
        limit = Limit(limit.name).key(limit.key)
    (named,) = as_limits([limit])
    assert isinstance(named, Limit)
    if key is not UNSET:
        named = named.key(key)
    # The cost is replaced, because it may need a task's arguments, and there are none here.
    return named.name, None if named._key in (None, PER_TENANT) else named._with(_cost=1).use().key
