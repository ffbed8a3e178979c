"""Turns a call of a declared task into the job that the task's own `enqueue` would send.

It also derives the keys of a job again when its arguments are edited.
"""

from __future__ import annotations

import functools
from contextlib import suppress
from datetime import datetime, time
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from timeball.client import messages
from timeball.client.definitions.headers import checked_headers
from timeball.client.definitions.named_limits import Limit
from timeball.client.definitions.sensitive import Masker
from timeball.client.errors import Conflict, InvalidRequest
from timeball.client.messages import LimitUse, TaskDefinition, TaskLimit, clip, is_reference
from timeball.cluster.api.encoding.payloads import pack_value
from timeball.cluster.api.parsing.tasks import called_task
from timeball.cluster.search.arguments import django_call
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema.declarations import TaskDeclaration

if TYPE_CHECKING:
    from jsonschema_rs import Validator

_MAX_ERRORS = 10
_NOT_OPTIONS = ("args", "queue", "headers", "limits")
_KEPT = (
    "the cluster cannot derive {} from the new arguments, so nothing of that has changed: if it"
    " depends on them, cancel the job and enqueue the task again"
)
_decode = msgspec.msgpack.Decoder(TaskDefinition).decode


def _parses_as(kind: type, text: str) -> bool:
    try:
        msgspec.convert(text, kind)
    except msgspec.ValidationError:
        return False
    return True


_FORMATS: dict[str, Any] = {
    "date-time": functools.partial(_parses_as, datetime),
    "time": functools.partial(_parses_as, time),
}
"""Unlike JSON Schema, Python allows these without a time zone."""


@functools.lru_cache(maxsize=256)
def _compiled(packed: bytes) -> tuple[TaskDefinition, Validator]:
    """Raises ValueError for an invalid schema, or one that refers to another document."""
    import jsonschema_rs  # a node that serves only Python saves its memory

    definition = _decode(packed)
    # With a mask, no error repeats a value, which may be sensitive.
    return definition, jsonschema_rs.validator_for(
        definition.schema, formats=_FORMATS, validate_formats=True, mask="the value", offline=True
    )


def job_of_call(
    task: TaskDeclaration, body: messages.NewTaskJob, key: str
) -> tuple[messages.NewJob, list[str]]:
    """Return the job, with the idempotency `key` if any, and warnings for the caller.

    Raises InvalidRequest or TooLarge for the call, and Conflict for the declaration.
    """
    try:
        definition, validator = _compiled(task.definition)
    except ValueError as error:
        raise _uncallable(task, f"its schema is invalid: {_summary(error)}") from None
    if definition.refusal:
        raise _uncallable(task, definition.refusal)
    args, defaults = _with_defaults(definition, _checked_arguments(body.args, validator))
    options = definition.options
    for path in options.debounce.paths if options.debounce else ():
        if (name := path.partition(".")[0]) in defaults:
            args.setdefault(name, defaults[name])
    if options.batch is not None and definition.batch_per:
        options = replace(options, batch=replace(options.batch, key=_batch_key(definition, args)))
    try:
        headers = checked_headers(body.headers, task.name)
    except (TypeError, ValueError) as error:
        raise InvalidRequest.at("headers", str(error)) from None
    name, sensitive = definition.alias_of or task.name, list(task.sensitive) if args else []
    call = {"task": name, "args": args, "headers": headers, "sensitive": sensitive}
    given = asdict(body).items()
    job = replace(
        options,
        queue=task.queue,
        payload={field: value for field, value in call.items() if value},
        limits=_uses(definition, body.limits, defaults | args),
        **{k: v for k, v in given if v is not msgspec.UNSET and k not in _NOT_OPTIONS},
    )
    if headers and (key or job.idempotency_key):
        rule = job.idempotency or messages.Idempotency()
        if rule.ignore_headers is msgspec.UNSET:
            job = replace(job, idempotency=replace(rule, ignore_headers=True))
    skipped = f"the `before_enqueue` hooks and create middleware of task {name!r} did not run"
    return job, [skipped] if definition.has_hooks else []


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


def _declared_edit(
    state: StateMachine, queue: str, former: Any, payload: Any
) -> tuple[TaskDefinition, dict[str, Any], dict[str, Any]]:
    """Return the task that both payloads call, and their arguments. All are empty if none is."""
    name = called_task(payload)
    tasks = state.declarations.tasks.named(name) if name == called_task(former) else {}
    if queue in tasks:
        old, new = former.get("args", {}), payload.get("args", {})
        with suppress(ValueError):  # its schema is invalid
            definition = _compiled(tasks[queue].definition)[0]
            if isinstance(old, dict) and isinstance(new, dict) and not django_call(old):
                old, defaults = _with_defaults(definition, old)
                return definition, defaults | old, defaults | _with_defaults(definition, new)[0]
    return TaskDefinition(), {}, {}


def _with_defaults(
    definition: TaskDefinition, given: dict[str, Any]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a call's arguments as Python would send them, and the published defaults."""
    args, defaults = dict(given), {}
    for name, schema in definition.schema.get("properties", {}).items():
        if isinstance(schema, dict) and "default" in schema:
            defaults[name] = schema["default"]
        if isinstance(args.get(name), str) and _is_uuid(schema):
            args[name] = args[name].lower()  # so that limits and debouncing see equal values
    return args, defaults


def _batch_key(definition: TaskDefinition, args: dict[str, Any]) -> str:
    values = [_value_at(args, path) for path in definition.batch_per]
    return messages.batch_key(values, bool(definition.sensitive))


def _checked_arguments(given: Any, validator: Validator) -> dict[str, Any]:
    """An argument in the object store is checked only by the worker."""
    args = {} if given is None else given
    if not isinstance(args, dict):
        raise InvalidRequest.at("args", 'expected the arguments by name, such as {"order": 1042}')
    pack_value(args, "args")
    plain = msgspec.to_builtins(args)
    errors = (
        messages.FieldError(".".join(map(str, ("args", *error.instance_path))), _summary(error))
        for error in validator.iter_errors(plain)
        if not (error.instance_path and is_reference(args.get(str(error.instance_path[0]))))
    )
    if found := list(islice(errors, _MAX_ERRORS)):
        detail = "; ".join(f"{one.field}: {one.detail}" for one in found)
        raise InvalidRequest(detail, errors=found)
    return args


def _value_at(value: Any, path: str) -> Any:
    for name in path.split("."):
        if not isinstance(value, dict) or name not in value:
            raise InvalidRequest.at(f"args.{path}", "required, because batches are per its value")
        value = value[name]
    return value


def _is_uuid(schema: Any) -> bool:
    members = schema.get("anyOf", [schema]) if isinstance(schema, dict) else []
    uuid = {"type": "string", "format": "uuid"}.items()
    present = [one for one in members if one != {"type": "null"}]
    return bool(present) and all(type(one) is dict and uuid <= one.items() for one in present)


def _uses(
    definition: TaskDefinition, stated: tuple[LimitUse, ...], arguments: dict[str, Any]
) -> tuple[LimitUse, ...]:
    hidden = {limit.name for limit in definition.limits if limit.sensitive}
    masker = Masker(definition.sensitive, arguments) if definition.sensitive else None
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


def _use(declared: TaskLimit, arguments: dict[str, Any], masker: Masker | None) -> LimitUse:
    remedy = f'pass "limits": [{{"name": "{declared.name}", "key": …, "cost": …}}]'
    if declared.computed:
        detail = f"the task's code computes the key or the cost of limit {declared.name!r}"
        raise InvalidRequest.at("limits", f"{detail}, which the cluster cannot; {remedy}")
    # The fixed key of a sensitive limit is declared as its digest.
    limit = Limit(declared.name, sensitive=declared.sensitive and bool(declared.key_from))
    limit = limit.per(declared.key_from) if declared.key_from else limit.key(declared.key)
    try:
        return limit.cost(declared.cost_from or declared.cost).use(_keys(arguments), masker)
    except (TypeError, OverflowError) as error:
        raise InvalidRequest.at("args", f"{error}; or {remedy}") from None


def _keys(value: Any) -> Any:
    """A tuple, which can be a key, arrives as a list."""
    if isinstance(value, dict):
        return {name: _keys(inner) for name, inner in value.items()}
    return tuple(value) if isinstance(value, list) else value


def _summary(error: Exception) -> str:
    return clip(str(getattr(error, "message", error)), 300)


def _uncallable(task: TaskDeclaration, reason: str) -> Conflict:
    return Conflict(f"only its own code can enqueue task {task.name!r}, because {reason}")
