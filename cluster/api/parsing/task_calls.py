"""Turns a call of a declared task into the job that the task's own `enqueue` would send.

It also derives the keys of a job again when its arguments are edited.

The payload gets the task's sensitive names, so that a job stays masked after its task is gone. A
job that is older than the declaration is not rewritten: reads and searches add the declared names
to its payload.
"""

import functools
import operator
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from timeball.client import messages
from timeball.client.definitions.headers import checked_headers
from timeball.client.definitions.named_limits import Limit
from timeball.client.definitions.sensitive import Masker, whole_strings
from timeball.client.errors import Conflict, InvalidRequest
from timeball.client.messages import LimitUse, TaskDefinition, TaskLimit, clip, is_reference
from timeball.client.values.plain import is_standard_hint
from timeball.cluster.api.encoding.payloads import pack_value
from timeball.cluster.api.parsing.task_arguments import ArgumentSchema, Reading, refuse
from timeball.cluster.api.parsing.tasks import called_task
from timeball.cluster.search.arguments import django_call
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema.declarations import TaskDeclaration
from timeball.cluster.state.schema.definitions import Options

_NOT_OPTIONS = ("args", "queue", "headers", "limits", "inherited")
_KEPT = (
    "the cluster cannot derive {} from the new arguments, so nothing of that has changed: if it"
    " depends on them, cancel the job and enqueue the task again"
)
_decode = msgspec.msgpack.Decoder(TaskDefinition).decode


@functools.lru_cache(maxsize=256)
def _compiled(packed: bytes) -> tuple[TaskDefinition, ArgumentSchema]:
    """Raises ValueError for an invalid schema."""
    definition = _decode(packed)
    if any(".__" in path for path in _key_paths(definition)):  # they lead to the node's own objects
        definition = TaskDefinition(refusal="a key or a cost comes from a special attribute")
    return definition, ArgumentSchema(definition.schema)


class CalledJob(NamedTuple):
    """The job of a call, the arguments that its debounce compares, and warnings for the caller."""

    job: messages.NewJob
    debounced: dict[str, Any]
    warnings: list[str]


def job_of_call(
    task: TaskDeclaration, body: messages.NewTaskJob, key: str, *, as_written: bool = False
) -> CalledJob:
    """Return the job, with the idempotency `key` if any. `as_written` keeps the caller's spelling.

    Raises InvalidRequest or TooLarge for the call, and Conflict for the declaration.
    """
    try:
        definition, schema = _compiled(task.definition)
    except ValueError as error:
        raise _uncallable(task, f"its schema is invalid: {_summary(error)}") from None
    if definition.refusal:
        raise _uncallable(task, definition.refusal)
    schema = schema.as_written() if as_written else schema
    args = schema.checked(_arguments(body.args))
    options = definition.options.job()
    debounced = _debounced(schema, args, options.debounce.paths) if options.debounce else {}
    args |= {name: value for name, value in debounced.items() if name not in args}
    values = _key_values(definition, schema, args, args | (body.args or {}))
    if options.batch is not None and definition.batch_per:
        options = replace(options, batch=replace(options.batch, key=_batch_key(definition, values)))
    try:
        headers = checked_headers(body.headers, task.name)
    except (TypeError, ValueError) as error:
        raise InvalidRequest.at("headers", str(error)) from None
    # An alias is a former name of a renamed task, and the job gets the present one.
    name = definition.alias_of or task.name
    sensitive = list(task.sensitive) if args else []
    call = {"task": name, "args": args, "headers": headers, "sensitive": sensitive}
    given = asdict(body).items()
    job = replace(
        options,
        queue=task.queue,
        payload={field: value for field, value in call.items() if value},
        limits=_uses(definition, body.limits, values),
        **{k: v for k, v in given if v is not msgspec.UNSET and k not in _NOT_OPTIONS},
    )
    if body.tenant and whole_strings(definition.sensitive, args).is_repeated_in(body.tenant):
        raise InvalidRequest.at("tenant", "a sensitive argument cannot be the tenant")
    if job.tenant is None and (tenant := _tenant(definition, values)):
        job = replace(job, tenant=tenant, derived=("tenant",))
    if body.inherited is not None:
        own = {"tenant": job.tenant, "hold_key": job.hold_key}
        for source in (definition.options, body):
            for field in ("priority", "partition_key"):
                if (value := getattr(source, field)) is not msgspec.UNSET:
                    own[field] = value
        taken = messages.inheritable(msgspec.to_builtins(body.inherited), own)
        job = replace(job, **taken, derived=(*job.derived, *taken))
    if headers and (key or job.idempotency_key):
        # Headers such as a trace context differ between two calls with one key, which must still
        # count as duplicates.
        rule = job.idempotency or messages.Idempotency()
        if rule.ignore_headers is msgspec.UNSET:
            job = replace(job, idempotency=replace(rule, ignore_headers=True))
    skipped = f"the `before_enqueue` hooks and create middleware of task {name!r} did not run"
    return CalledJob(job, debounced, [skipped] if definition.has_hooks else [])


def argument_errors(task: TaskDeclaration, call: dict[str, Any]) -> list[messages.FieldError]:
    """Return how the arguments of a call do not fit its task, as far as the declaration tells."""
    args = call.get("args", {})
    # Only the task's code can restore a value of a type that its annotation does not give.
    if not isinstance(args, dict) or call.get("types") or django_call(args):
        return []
    try:
        definition, schema = _compiled(task.definition)
    except ValueError:  # its schema is invalid
        return []
    try:
        if not definition.refusal:
            schema.checked(args)
    except InvalidRequest as error:
        return list(error.errors)
    return []


def check_edit(state: StateMachine, job: Job, payload: Any, changed: Collection[str]) -> None:
    """Raise InvalidRequest if a job's declared task would refuse its edited arguments.

    The values that the edit keeps are not judged: the task's code may have encoded them.
    """
    task = _declaration(state, job, payload)
    if task is not None and isinstance(args := payload.get("args", {}), dict):
        hints = [hint for hint in payload.get("types") or () if isinstance(hint, list)]
        typed = {hint[1] for hint in hints if not is_standard_hint(str(hint[0]))}
        check_arguments(task, args, unchecked=typed | args.keys() - set(changed))


def _declaration(state: StateMachine, job: Job, payload: Any) -> TaskDeclaration | None:
    """Return the task that a job calls with a payload."""
    declared = state.declarations.tasks.named(called_task(payload))
    # The workers of a queue that callers choose at run time do not declare its tasks.
    of_app = (one for one in declared.values() if one.app and one.app == job.options.app)
    return declared.get(job.queue) or next(of_app, None)


def check_arguments(
    task: TaskDeclaration, args: dict[str, Any], unchecked: Collection[str], prefix: str = ""
) -> None:
    """Raise InvalidRequest unless the arguments fit, apart from the values of `unchecked`."""
    refuse(
        [
            replace(error, field=prefix + error.field)
            for error in argument_errors(task, {"args": args})
            if error.field.removeprefix("args").removeprefix(".").split(".")[0] not in unchecked
        ]
    )


class EditedKeys(NamedTuple):
    """The limits and the batch key of a job with other arguments, and warnings for the caller."""

    limits: tuple[LimitUse, ...]
    batch_key: str
    warnings: list[str]


def keys_after_edit(state: StateMachine, job: Job, payload: Any) -> EditedKeys:
    """Derive the limits and the batch key of a job from a new payload.

    Only what the declared task derives from the old arguments follows the new ones. The rest may
    be the choice of the job's caller, or come from a function, so it is kept with a warning.
    """
    uses = tuple(LimitUse(use.limit, use.key, use.cost) for use in job.options.limits)
    key = "" if job.options.batch is None else job.options.batch.key
    if (
        not (uses or job.options.batch)
        or (former := msgspec.msgpack.decode(job.payload)) == payload
    ):
        return EditedKeys(uses, key, [])
    definition, old, new = _declared_edit(state, job.queue, former, payload)
    derived: dict[LimitUse, LimitUse] = {}
    for limit in definition.limits:
        with suppress(InvalidRequest):
            only = replace(definition, limits=(limit,))
            derived[_uses(only, (), old)[0]] = _uses(only, (), new)[0]
    kept = [f"the key and cost of limit {use.name!r}" for use in uses if use not in derived]
    keys: dict[str, str] = {}
    if definition.batch_per:
        with suppress(InvalidRequest):
            keys[_batch_key(definition, old)] = _batch_key(definition, new)
    if key and key not in keys:
        kept.append("the key of the job's batch")
    warnings = [_KEPT.format(" or ".join(dict.fromkeys(kept)))] if kept else []
    return EditedKeys(tuple(derived.get(use, use) for use in uses), keys.get(key, key), warnings)


def keys_of_call(
    task: TaskDeclaration, payload: bytes, options: Options
) -> tuple[tuple[LimitUse, ...], str | None]:
    """Return the limits and the batch key that a task declares for a job's stored call.

    For a limit that cannot be derived, the job's own use in `options` stands, if it has one. A
    batch key that cannot be derived is None.
    """
    definition = _decode(task.definition)
    values = None
    batch_key = None
    with suppress(ValueError, InvalidRequest):  # its schema is invalid, or they do not fit it
        definition, schema = _compiled(task.definition)
        call = msgspec.msgpack.decode(payload)
        args = call.get("args", {}) if isinstance(call, dict) else None
        # Only the task's code can restore a value of a type that its annotation does not give.
        if isinstance(args, dict):
            typed = {hint[1] for hint in call.get("types", ()) if isinstance(hint, list)}
            unknown = typed | {name for name, value in args.items() if is_reference(value)}
            if unknown.isdisjoint(path.partition(".")[0] for path in _key_paths(definition)):
                values = _key_values(definition, schema, args, args)
                batch_key = _batch_key(definition, values) if definition.batch_per else None
    uses: list[LimitUse] = []
    for limit in definition.limits:
        try:
            uses += _uses(replace(definition, limits=(limit,)), (), values or _KeyValues({}, {}))
        except InvalidRequest:
            own = (LimitUse(x.limit, x.key, x.cost) for x in options.limits)
            uses += [use for use in own if use.name == limit.name and use not in uses]
    return tuple(uses), batch_key


def _declared_edit(
    state: StateMachine, queue: str, former: Any, payload: Any
) -> tuple[TaskDefinition, _KeyValues, _KeyValues]:
    """Return the task that both payloads call, and their arguments. All are empty if none is."""
    name = called_task(payload)
    tasks = state.declarations.tasks.named(name) if name == called_task(former) else {}
    if queue in tasks:
        old = former.get("args", {})
        new = payload.get("args", {})
        with suppress(ValueError, InvalidRequest):  # its schema is invalid, or they do not fit it
            definition, schema = _compiled(tasks[queue].definition)
            if isinstance(old, dict) and isinstance(new, dict) and not django_call(old):
                old, new = (_key_values(definition, schema, x, x) for x in (old, new))
                return definition, old, new
    return TaskDefinition(), _KeyValues({}, {}), _KeyValues({}, {})


def _debounced(
    schema: ArgumentSchema, args: dict[str, Any], paths: Sequence[str]
) -> dict[str, Any]:
    """As with `enqueue`, a default that lacks a field of `paths` stays omitted."""
    found = schema.completed(args, paths, Reading.DEBOUNCE)
    for name, *fields in (path.split(".") for path in paths):
        if name in found and name not in args:
            try:
                functools.reduce(operator.getitem, fields, found[name])
            except KeyError, TypeError:
                del found[name]
    return found


class _KeyValues(NamedTuple):
    """The arguments that limits and batches read: as Python has them, and as the caller wrote."""

    parsed: dict[str, Any]
    written: dict[str, Any]


def _key_values(
    definition: TaskDefinition,
    schema: ArgumentSchema,
    args: dict[str, Any],
    written: dict[str, Any],
) -> _KeyValues:
    paths = _key_paths(definition)
    return _KeyValues(
        args | schema.completed(args, paths, Reading.KEYS),
        written | schema.as_written().completed(written, paths, Reading.KEYS),
    )


def _key_paths(definition: TaskDefinition) -> list[str]:
    paths = [path for limit in definition.limits for path in (limit.key_from, limit.cost_from)]
    return [*paths, *definition.batch_per, definition.tenant_from or ""]


def _tenant(definition: TaskDefinition, args: _KeyValues) -> str:
    """Return the tenant in a call's arguments; "" for none. Raises InvalidRequest."""
    if not definition.tenant_from:
        return ""
    value: Any = args.parsed
    for name in definition.tenant_from.split("."):
        value = value.get(name) if isinstance(value, dict) else getattr(value, name, None)
    try:
        return "" if value is None else messages.tenant_text(value)
    except TypeError as error:
        raise InvalidRequest.at(f"args.{definition.tenant_from}", str(error)) from None


def tenant_of_call(task: TaskDeclaration | None, payload: bytes) -> str | None:
    """Return the tenant that a task takes from a stored call; None if the cluster cannot tell."""
    try:
        return _tenant_in(task, msgspec.msgpack.decode(payload))
    except ValueError, InvalidRequest:
        return None


def _tenant_in(task: TaskDeclaration | None, call: Any) -> str | None:
    """Like `tenant_of_call`, but raises InvalidRequest for a value that cannot be a tenant."""
    args = call.get("args", {}) if called_task(call) else None
    if task is None or not isinstance(args, dict) or django_call(args) or is_reference(args):
        return None
    try:
        definition, schema = _compiled(task.definition)
        if not definition.tenant_from:
            return None
        values = _key_values(definition, schema, args, args)
    except ValueError, InvalidRequest:  # its schema is invalid, or they do not fit it
        return None
    return _tenant(definition, values)


def tenant_after_edit(state: StateMachine, job: Job, payload: Any) -> str:
    """Return the tenant of a job with a new payload. One that its caller has stated stays."""
    task = _declaration(state, job, payload)
    former = tenant_of_call(task, job.payload)
    if job.tenant not in ("", former):
        return job.tenant
    if former is None:  # only the task's code may be able to read such a value
        return tenant_of_call(task, pack_value(payload, "payload")) or ""
    tenant = _tenant_in(task, payload)
    return job.tenant if tenant in (None, former) else tenant or ""


def _batch_key(definition: TaskDefinition, args: _KeyValues) -> str:
    values = [_value_at(args.parsed, path) for path in definition.batch_per]
    try:
        return messages.batch_key(values, bool(definition.sensitive))
    except TypeError as error:
        raise InvalidRequest.at("args", f"batches cannot be per these values: {error}") from None


def _arguments(given: Any) -> dict[str, Any]:
    args = {} if given is None else given
    if not isinstance(args, dict):
        raise InvalidRequest.at("args", 'expected the arguments by name, such as {"order": 1042}')
    pack_value(args, "args")
    return args


def _value_at(value: Any, path: str) -> Any:
    try:
        for name in path.split("."):
            value = value[name] if isinstance(value, dict) else getattr(value, name)
    except KeyError, AttributeError:
        detail = "required, because batches are per its value"
        raise InvalidRequest.at(f"args.{path}", detail) from None
    return value


def _uses(
    definition: TaskDefinition, stated: tuple[LimitUse, ...], arguments: _KeyValues
) -> tuple[LimitUse, ...]:
    hidden = {limit.name for limit in definition.limits if limit.sensitive}
    masker = Masker(definition.sensitive, arguments.parsed) if definition.sensitive else None
    given = [Limit(x.name, sensitive=x.name in hidden).key(x.key).cost(x.cost) for x in stated]
    try:
        uses = [limit.use(masker=masker) for limit in given]
    except TypeError as error:
        raise InvalidRequest.at("limits", str(error)) from None
    replaced = {use.name for use in stated}
    uses += [_use(one, arguments, masker) for one in definition.limits if one.name not in replaced]
    if len(uses) > messages.MAX_JOB_LIMITS:
        raise InvalidRequest.at("limits", f"a job has at most {messages.MAX_JOB_LIMITS} limits")
    return tuple(uses)


def _use(declared: TaskLimit, arguments: _KeyValues, masker: Masker | None) -> LimitUse:
    remedy = f'pass "limits": [{{"name": "{declared.name}", "key": …, "cost": …}}]'
    if declared.computed:
        detail = f"the task's code computes the key or the cost of limit {declared.name!r}"
        raise InvalidRequest.at("limits", f"{detail}, which the cluster cannot; {remedy}")
    # The fixed key of a sensitive limit is declared as its digest.
    limit = Limit(declared.name, sensitive=declared.sensitive and bool(declared.key_from))
    limit = limit.per(declared.key_from) if declared.key_from else limit.key(declared.key)
    try:
        limit = limit.cost(declared.cost_from or declared.cost)
        with suppress(TypeError):
            return limit.use(_keys(arguments.parsed), masker)
        # A float is no key and a Decimal no cost, but `enqueue` too accepts 3 for either.
        return limit.use(_keys(arguments.written), masker)
    except (TypeError, OverflowError) as error:
        raise InvalidRequest.at("args", f"{error}; or {remedy}") from None


def _keys(value: Any) -> Any:
    """A tuple, which can be a key, arrives as a list."""
    if type(value) is dict:
        return {name: _keys(inner) for name, inner in value.items()}
    return tuple(value) if isinstance(value, list) else value


def _summary(error: Exception) -> str:
    return clip(str(getattr(error, "message", error)), 300)


def _uncallable(task: TaskDeclaration, reason: str) -> Conflict:
    return Conflict(f"only its own code can enqueue task {task.name!r}, because {reason}")
