"""`TaskBase`: a task's checked definition, its copies, and the job that a call becomes.

A call's arguments go into the payload, an `Envelope`. One with only *simple* values, such as
numbers and strings that fit their annotations, needs no conversion, and takes a short way.

    periodic task  has a recurring schedule in its decorator, whose one job its workers *declare*
    copy           what `with_options` and `using` return. It shares all but what they change, so
                   `options is declared_options` holds only while no option was changed.
"""

import inspect
from abc import abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, Generic, ParamSpec, Self, TypeVar, Unpack, cast

from timeball.client.api.inheritance import with_inherited
from timeball.client.api.job_keywords import CreateKeywords
from timeball.client.definitions.headers import APP_HEADER, DEFAULTS_HEADER, checked_headers
from timeball.client.definitions.named_limits import fixed_costs
from timeball.client.definitions.times import Duration
from timeball.client.handlers.run_hooks import HookMethods
from timeball.client.handlers.task_policy import RetryOn, TaskPolicy
from timeball.client.hooks.registry import TaskHooks
from timeball.client.messages import NewJob, Retry
from timeball.client.messages.schedules import time_zone_of
from timeball.client.outbox.adapters import borrow
from timeball.client.outbox.adapters.base import Borrowed
from timeball.client.tasks.app_base import AppBase
from timeball.client.tasks.arguments import Parameters, TypeHint
from timeball.client.tasks.envelope import Envelope, zones_header
from timeball.client.tasks.fit import Fit
from timeball.client.tasks.named_limits import (
    check_limits,
    limits_of_call,
    with_call_limits,
    with_limits_of_all,
)
from timeball.client.tasks.options import (
    CALL_ONLY,
    DECORATOR_ONLY,
    KEEP,
    OtherCallOptions,
    check_debounce,
    check_keys,
    check_schedule,
    check_values,
    checked_aliases,
    checked_options,
    checked_slots,
    given_options,
    with_debounced_defaults,
    with_start,
)
from timeball.client.tasks.result_type import ResultType
from timeball.client.tasks.tenants import (
    TenantArgument,
    checked_path,
    refuse_sensitive,
    tenant_argument,
    with_tenant,
)
from timeball.client.transport import guards
from timeball.client.values.plain import have_equal_parts
from timeball.client.values.unchecked import CheckArguments, only_warns

Options = CreateKeywords
"""The options of a task's jobs: the arguments of `Client.create`, except the payload."""
CallArguments = Mapping[str, Any] | tuple[Any, ...]
"""The arguments of one call: a dict of keyword arguments, or a tuple of positional ones."""

P = ParamSpec("P")
# Declared, because a type checker would infer an invariant one from the lists of jobs.
R = TypeVar("R", covariant=True)


class TaskBase(HookMethods, Generic[P, R]):  # noqa: UP046
    """The state of a `Task`, which documents it. The modules below `Task` take this type."""

    batch_per: tuple[str, ...] = ()
    """Of a batch task: the paths of the values that are equal within a batch."""
    is_declared = True
    """Whether workers describe it to the cluster, so that any language can call it."""
    _given_options: frozenset[str] = frozenset()
    """The names of the options that `with_options` has set."""
    _connection: Borrowed | None = None
    """The application's database connection, in a copy that `using` has made."""

    def __init__(
        self,
        function: Callable[P, R],
        *,
        name: str | None = None,
        options: Options | None = None,
        slots: int = 1,
        check_result: bool = True,
        aliases: Sequence[str] = (),
        retry_on: RetryOn | None = None,
        soft_timeout_ms: Duration | None = None,
        sensitive: Sequence[str] | None = (),
        wait_for_worker: timedelta | None = None,
        strict_retry: bool = False,
        check_arguments: CheckArguments = "strict",
        app: AppBase | None = None,
    ) -> None:
        self.function = function
        self.name = name or str(getattr(function, "__name__", type(function).__name__))
        self.aliases = checked_aliases(self.name, aliases)
        self.slots = checked_slots(slots, self.name)
        self.app = app
        self.headers: Mapping[str, str] = {}
        self._sent_headers = {} if app is None else {APP_HEADER: app.name}
        """`headers` and the app's name, so that no other app's task of this name runs the job."""
        self._hooks: TaskHooks = TaskHooks(self, None if app is None else app._hooks)
        given: dict[str, Any] = dict(options or {})
        # Here it names an argument. In the options of a job, it is a value.
        own_tenant = None if given.get("tenant") is None else given.pop("tenant")
        checked = checked_options(given, self.name, DECORATOR_ONLY, app)
        self.options = cast("Options", checked)
        self._policy = self._apply_policy(retry_on, soft_timeout_ms, strict_retry)
        """None unless it has `retry_on`, a soft timeout or `strict_retry`."""

        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(
                f"task {self.name!r} is a generator, so a call would not run its body; "
                "return a list instead of yielding"
            )
        is_lenient = only_warns(check_arguments, f"task {self.name!r}")
        # A task's own signature hides that of its function, so the arguments could not be checked.
        if isinstance(function, TaskBase) and not is_lenient:
            raise TypeError(
                f"{self.name!r} is a task already, so it takes no second decorator; to give "
                "it another schedule, call its declare_schedule(NAME, SCHEDULE)"
            )
        self._parameters = Parameters(function, self.name, sensitive, is_lenient)
        self._parameters.refuse_method()
        self.sensitive = self._parameters.sensitive
        self._tenant: TenantArgument | None = None
        if own_tenant is not None:
            path = checked_path(own_tenant, f"task {self.name!r}")
            self._tenant = self._tenant_argument(path, is_own=True)
        elif app is not None and app.tenant and "tenant" not in given:
            self._tenant = self._tenant_argument(app.tenant, is_own=False)
        refuse_sensitive(self._tenant, self.sensitive)
        check_keys(self.options, self._parameters.signature, self.name)
        check_schedule(self.options, self._parameters, self.name)
        check_debounce(self.options.get("debounce"), self._parameters.signature, self.name)
        check_limits(self.options.get("limits"), self._parameters, self.name)
        self._parameters.fixed_costs = fixed_costs(self.options.get("limits"))
        app_zone = None if self.app is None else self.app.time_zone
        self._parameters.time_zone = time_zone_of(self.options.get("schedule")) or app_zone or ""
        check_values(self.options, self.name)
        self._simple = self._parameters.simple
        self._result_type = ResultType(function, self.name, check_result, is_lenient)

        self.__doc__ = function.__doc__
        self.__module__ = function.__module__
        self._parameters.modules = (self.__module__,)
        if app is not None:
            self._parameters.modules += (app.module,)
        self.__name__ = str(getattr(function, "__name__", self.name))
        self.__qualname__ = getattr(function, "__qualname__", self.name)
        self.fit = Fit(self.name, self._parameters.signature, wait_for_worker, self._parameters)
        """Says whether a job's arguments fit this version of the function, or it is declined."""
        self.declared_options: Options = self.options
        """The options of the decorator. A copy made by `with_options` keeps them."""

    def _tenant_argument(self, path: str, *, is_own: bool) -> TenantArgument | None:
        return tenant_argument(self.name, path, self._parameters.signature, is_own=is_own)

    def _apply_policy(
        self, retry_on: RetryOn | None, soft_timeout_ms: Duration | None, strict_retry: bool
    ) -> TaskPolicy | None:
        """Return the rules that the worker applies, and set the job options that follow."""
        if not isinstance(strict_retry, bool):
            raise TypeError(f"task {self.name!r}: strict_retry is a bool, got {strict_retry!r}")
        if retry_on is None and soft_timeout_ms is None and not strict_retry:
            return None
        policy = TaskPolicy(self.name, retry_on, soft_timeout_ms, strict_retry)
        if strict_retry:  # no handler sees a timeout or a dead process, so the job must list them
            self.options["retry"] = policy.job_retry(self.options.get("retry"))
        timeout_ms = policy.hard_timeout(self.options.get("timeout_ms"))
        if timeout_ms is not None:  # a task can ignore a soft timeout, so a hard one follows
            self.options["timeout_ms"] = timeout_ms
        return policy

    @property
    def _strict_retry_on(self) -> tuple[type[BaseException], ...] | None:
        return None if self._policy is None else self._policy.strict_retry_on

    @abstractmethod
    def _arguments_in(self, payload: object) -> dict[str, Any]:
        """Decode the function's arguments from a payload, which may be that of a reaction."""

    @property
    def queue(self) -> str:
        """The queue that the task's jobs are submitted to."""
        return self.options.get("queue", "default")

    def with_options(
        self,
        *,
        delay: timedelta | None = None,
        run_at: datetime | None = None,
        queue: str | None = None,
        priority: int | None = None,
        idempotency_key: str | None = KEEP,
        expires_after: timedelta | None = KEEP,
        retry: Retry | None = KEEP,
        timeout: timedelta | None = KEEP,
        headers: Mapping[str, str] | None = None,
        **others: Unpack[OtherCallOptions],
    ) -> Self:
        """Return a copy with other job options: ``send.with_options(priority=9).enqueue(…)``.

        None removes an option, or keeps the task's if every job has one, as with `queue`.

        Args:
            delay: Run the job after this long.
            run_at: Run the job at this time, which needs a time zone.
            queue: Send the job to another queue, which a worker must serve.
            priority: From 0 to 9. Among due jobs, 9 runs first.
            idempotency_key: Return the job that has this key, if there is one, and create none.
            expires_after: Skip the job if it has not started this long after it is due.
            retry: How often and when a failed job runs again.
            timeout: The longest time for one attempt.
            headers: Are added to the task's: at most 32 strings, of 4 KiB together.
            **others: Any other argument of `Client.create`, such as `tags` or `limits`.
                `tenant` takes a value here, and None gives the job none.
        """
        options = given_options(
            others,
            delay=delay,
            run_at=run_at,
            queue=queue,
            priority=priority,
            idempotency_key=idempotency_key,
            expires_after=expires_after,
            retry=retry,
            timeout=timeout,
        )
        check_debounce(options.get("debounce"), self._parameters.signature, self.name)
        checked = checked_options(with_start(options), self.name, CALL_ONLY, self.app)
        check_limits(checked.get("limits"), self._parameters, self.name)
        if "limits" in checked:
            checked["limits"] = with_limits_of_all(
                checked["limits"], self.options.get("limits", ())
            )
        if self._policy is not None:
            self._policy.hard_timeout(checked.get("timeout_ms"))  # raises unless above the soft one
            if "retry" in checked:
                checked["retry"] = self._policy.job_retry(checked["retry"])
        # `__init__` would define a second task. The copy shares the handler instead, which a worker
        # process imports by the original's name.
        changed = object.__new__(type(self))
        vars(changed).update(vars(self), options={**self.options, **checked})
        # The caller's options count for more than the decorator's: `job` looks only in a queue that
        # is given here, and a schedule keeps these options when its task is declared again.
        changed._given_options = self._given_options.union(checked)
        if headers is not None:
            if isinstance(headers, Mapping):  # anything else is left for the check to refuse
                headers = {**self.headers, **headers}
            changed.headers = checked_headers(headers, self.name)
            changed._sent_headers = {**self._sent_headers, **changed.headers}
        return changed

    def using(self, connection: object, /) -> Self:
        """Return a copy whose `enqueue` methods write to the outbox in a connection's transaction.

        The job exists if and only if that transaction commits. The cluster is not contacted, so the
        handle's `id` names the outbox row; the handle and `job` follow it to its job.

        Args:
            connection: A session or connection of SQLAlchemy, a connection of psycopg 3, `sqlite3`
                or Django, or the alias of a Django database. An async one needs `aenqueue`.
        """
        # All threads share the task, so the connection goes into a copy. `__init__` would define
        # the task again, and `copy.copy` returns the same one, which is pickled by name.
        bound = object.__new__(type(self))
        vars(bound).update(vars(self), _connection=borrow(connection))
        return bound

    def envelope(self, /, *args: P.args, **kwargs: P.kwargs) -> Envelope:
        """Return the payload for a call with these arguments. Validates them like `submit`.

        A payload has none of the task's options. For a recurring job, `put_schedule` keeps them.
        """
        return self._envelope(args, kwargs)

    def arguments(self, args: dict[str, Any], types: Sequence[TypeHint] = ()) -> dict[str, Any]:
        """Decode an envelope's `args` and `types` for the function. Raises `InvalidArguments`."""
        return self._parameters.decode(args, types)

    def _envelope(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Envelope:
        """Check the arguments of a call, and return its payload."""
        for guard in guards.ACTIVE:  # a test's cluster learns here which tasks it must run
            guard.note_task(self)
        # The short way neither marks sensitive arguments, nor adds the defaults for a debounce.
        if not self.sensitive and "debounce" not in self.options:
            simple = self._simple.encode(args, kwargs)
            if simple is not None:
                return Envelope(self.name, simple, {**self._sent_headers})
        sent = self._by_name(args, kwargs)
        plain, types = self._parameters.encode(sent)
        return Envelope(
            task=self.name,
            args=plain,
            headers=self._sent_headers | zones_header(sent),
            types=types,
            sensitive=self._sensitive_names(plain),
        )

    def _by_name(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Return a call's arguments by name. Omitted ones get the worker's own defaults."""
        sent = self._parameters.bind(args, kwargs)
        debounce = self.options.get("debounce")
        if debounce:  # a call that omits a default must merge with one that passes it
            return with_debounced_defaults(sent, debounce, self._parameters)
        return sent

    def _name_defaults(self, call: Envelope, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Let a keyed call that passes a default equal one that omits it.

        The cluster cannot know the defaults. The arguments stay in the payload, so the job gets the
        passed value even if a deploy changes the default.
        """
        if defaults := self._parameters.defaults:
            sent = self._by_name(args, kwargs)
            names = [x for x in defaults if x in sent and _is_same(sent[x], defaults[x])]
            if names:
                call.headers[DEFAULTS_HEADER] = " ".join(names)

    def _sensitive_names(self, args: dict[str, Any]) -> tuple[str, ...]:
        """Return the names to mask, but none for a call without arguments.

        Its payload has no `args`. Adding `sensitive` to it would change stored fingerprints.
        """
        return self.sensitive if args else ()

    def _job_of_call(self, call: CallArguments, options: Mapping[str, Any]) -> NewJob:
        if isinstance(call, tuple):
            return self._new_job(call, {}, options)
        if not isinstance(call, Mapping):
            raise TypeError(
                f"{self.name}: a call is a dict of keyword arguments or a tuple of positional "
                f"arguments, got {type(call).__name__}; for one argument write (value,)"
            )
        return self._new_job((), dict(call), options)

    def _new_job(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], options: Mapping[str, Any]
    ) -> NewJob:
        payload, options = self._checked_call(args, kwargs, options)
        return NewJob(payload=payload, **with_inherited(options))

    def _checked_call(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], options: Mapping[str, Any]
    ) -> tuple[Envelope, Mapping[str, Any]]:
        """Check the arguments of a call. Return the payload and the options of its job."""
        payload = self._envelope(args, kwargs)
        if options.get("idempotency_key"):
            self._name_defaults(payload, args, kwargs)
        return payload, self._call_options(options, args, kwargs)

    def _call_options(
        self, options: Mapping[str, Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Mapping[str, Any]:
        """Return the options with what depends on the arguments of a call."""
        if self._tenant is not None or (self.sensitive and "tenant" in options):
            sent = self._parameters.bind(args, kwargs)
            options = with_tenant(options, self._tenant, self._parameters, sent)
        return with_call_limits(options, self._parameters, args, kwargs)

    def _step_options(
        self, options: dict[str, Any], sent: Mapping[str, Any], later: Collection[str]
    ) -> Mapping[str, Any]:
        """Like `_call_options`. `later` names the arguments that are other steps' results."""
        limits = options.get("limits")
        if limits:
            options["limits"] = limits_of_call(limits, self._parameters, sent, later)
        return options


type AnyTask = TaskBase[..., Any]


def _is_same(value: Any, default: Any) -> bool:
    # `True` and `1.0` equal 1, but may not arrive as it.
    return value is default or (type(value) is type(default) and have_equal_parts(value, default))
