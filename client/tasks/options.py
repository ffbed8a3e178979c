"""Checks a task's job options where they are written, and against the task's function."""

import inspect
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import reduce
from operator import getitem
from typing import Any, TypedDict

from timeball.client.api.job_keywords import CreateKeywords, JobKeywords, job_fields
from timeball.client.definitions.times import Duration, is_bare_schedule, normalized, spelling_hint
from timeball.client.errors import InvalidRequest
from timeball.client.handlers.executors import RunIn
from timeball.client.handlers.task_policy import RetryOn
from timeball.client.messages import (
    NAME_RULE,
    QUEUE_NAME,
    After,
    At,
    Debounce,
    Idempotency,
    NewJob,
    Reaction,
    Recurring,
    Retry,
    Schedule,
    Time,
)
from timeball.client.messages.durations import either, with_ms_names
from timeball.client.messages.options import JobOptionKeywords
from timeball.client.messages.validation import suggestion, validated
from timeball.client.tasks.app_base import AppBase
from timeball.client.tasks.arguments import Parameters
from timeball.client.tasks.declared_job import undeclarable
from timeball.client.tasks.time_zones import in_zone_of
from timeball.client.values.task_aliases import record_aliases
from timeball.client.values.unchecked import CheckArguments

KEEP: Any = sentinel("KEEP")
"""The default of an option for which None removes the task's or the app's value."""

# Signatures name the common options, so that an editor shows those first. The classes `Other…`
# have the rest.


class _OtherJobOptions(JobOptionKeywords, total=False):
    deadline: timedelta | None
    cleanup_timeout: timedelta | None
    pinned: bool
    """Sets `pin` to the name of the task's app."""
    partition_key: str
    timeout_ms: Duration | None


class _OtherCreateOptions(TypedDict, total=False):
    debounce: Debounce | None
    expires_at: Time | None
    idempotency: Idempotency | None


class _OtherRunSettings(TypedDict, total=False):
    slots: int
    check_result: bool
    soft_timeout_ms: Duration | None
    wait_for_worker: timedelta | None
    strict_retry: bool
    check_arguments: CheckArguments


class OtherDefaults(_OtherJobOptions, _OtherRunSettings, total=False):
    """The less common arguments of `App`."""

    expires_after: timedelta | None


class OtherTaskOptions(OtherDefaults, _OtherCreateOptions, total=False):
    """The less common arguments of `@task`."""

    idempotency_key: str | None


class OtherCallOptions(_OtherJobOptions, _OtherCreateOptions, total=False):
    """The less common arguments of `with_options`."""

    schedule: Schedule | None


class _JobOptions(JobKeywords, _OtherJobOptions, total=False):
    timeout: timedelta | None
    expires_after: timedelta | None


class TaskOptions(_JobOptions, CreateKeywords, total=False):
    """The options of all jobs of a task."""


class RunSettings(_OtherRunSettings, total=False):
    """The arguments of `@task` that say how the function runs, which `Task` takes one by one."""

    run_in: RunIn | None
    retry_on: RetryOn | None
    soft_timeout: timedelta | None
    sensitive: Sequence[str] | None


class TaskDefaults(_JobOptions, RunSettings, total=False):
    """The arguments of `@task` for which an app can have defaults."""


class TaskKeywords(TaskOptions, RunSettings, total=False):
    """The arguments of `@task`, besides the task's names."""


_IN_EVERY_JOB = frozenset(
    {"queue", "priority", "partition_key", "concurrency_key", "requires", "tags", "task", "pin"}
)
"""The options that None cannot remove, so that it means "not given"."""
_CHECKED_ELSEWHERE = ("schedule", "limits", "batch", "request_id")
CALL_ONLY = ("delay", "run_at", "headers")
DECORATOR_ONLY = ("name", "aliases", *RunSettings.__annotations__)
"""The arguments of `@task` that `with_options` cannot change."""


def given_options(others: Mapping[str, Any], /, **common: Any) -> dict[str, Any]:
    """Join the keywords of a call, without those that were left at `KEEP`."""
    return {name: value for name, value in common.items() if value is not KEEP} | dict(others)


def checked_slots(slots: object, task: str) -> int:
    """Return how many slots a task's jobs take. Raises TypeError or ValueError."""
    if not isinstance(slots, int) or isinstance(slots, bool):
        raise TypeError(f"task {task!r}: slots takes a whole number, got {slots!r}")
    if slots < 1:
        raise ValueError(f"task {task!r}: slots must be at least 1, got {slots}")
    return slots


def with_start(options: Mapping[str, Any]) -> dict[str, Any]:
    """Replace `delay` or `run_at` with a schedule. Raises TypeError."""
    rest = dict(options)
    delay: Any = either("delay", rest.pop("delay", None), None)
    run_at = rest.pop("run_at", None)
    if delay is None and run_at is None:
        return rest
    if sum(each is not None for each in (delay, run_at, rest.get("schedule"))) > 1:
        raise TypeError("pass only one of delay, run_at and schedule")
    if not isinstance(run_at, datetime | None):
        raise TypeError(f"run_at takes a datetime with a time zone; got {run_at!r}")
    # A negative delay, as from `due - now`, means at once, like a `run_at` that has passed.
    return {**rest, "schedule": After(max(delay, timedelta())) if run_at is None else At(run_at)}


def checked_options(
    options: Mapping[str, Any], task: str, others: Sequence[str], app: AppBase | None
) -> dict[str, Any]:
    """Return options under their `…_ms` names, with tags as tuples. Raises TypeError.

    `others` are the caller's own keywords, which the error for an unknown one lists too.
    """
    caller = f"task {task!r}"
    if misplaced := options.keys() & DECORATOR_ONLY:
        name = misplaced.pop()
        raise TypeError(f"{caller}: {name} applies to all of its jobs; set it in the decorator")
    options = with_ms_names(options, CreateKeywords.__annotations__)
    if options.get("tenant", "") is None:  # in a request, None would ask for the running job's
        options = {**options, "tenant": ""}
    # Any other None is kept, because it removes the value of the task or the app.
    options = {k: v for k, v in options.items() if v is not None or k not in _IN_EVERY_JOB}
    allowed = [*TaskOptions.__annotations__, *others, *(options.keys() & {"request_id"})]
    fields = job_fields(options, allowed, caller)
    _check_retry(options.get("retry"), caller)
    if (reacting := options.get("on_end")) is not None and not isinstance(reacting, Reaction):
        # `definition` imports this module, so `Task` cannot be named here.
        if not hasattr(reacting, "_as_reaction"):
            raise TypeError(f"{caller}: on_end takes a function with @app.task, got {reacting!r}")
        fields["on_end"] = reacting._as_reaction()
    if "schedule" in fields:
        fields["schedule"] = in_zone_of(app, fields["schedule"])
    return _with_pin({**options, **fields}, app, task)


def _with_pin(options: dict[str, Any], app: AppBase | None, task: str) -> dict[str, Any]:
    """Replace `pinned` with the job option `pin`. Raises TypeError."""
    if (pinned := options.pop("pinned", None)) is None:
        return options
    if not isinstance(pinned, bool):
        raise TypeError(f"task {task!r}: pinned takes True or False, got {pinned!r}")
    if pinned and app is None:
        raise TypeError(
            f"task {task!r}: only the task of an app can be pinned; write "
            "app = App(name, version=...) and @app.task(pinned=True)"
        )
    # The empty name lets `pinned=False` override an inherited pin, which None could not.
    return {**options, "pin": app.name if pinned and app else ""}


def _check_retry(retry: object, caller: str) -> None:
    if isinstance(retry, int):
        raise TypeError(f"{caller}: retry takes Retry(max_attempts=...), got {retry!r}")
    attempts: object = retry.max_attempts if isinstance(retry, Retry) else 1
    if attempts is None:
        raise TypeError(f"{caller}: retries cannot be unlimited; max_attempts is at most 10,000")


def check_schedule(options: Mapping[str, Any], parameters: Parameters, task: str) -> None:
    """Raise TypeError for a schedule in a decorator on which workers would never run the task."""
    schedule = options.get("schedule")
    if is_bare_schedule(schedule):
        raise TypeError(
            f"task {task!r}: schedule takes Every(timedelta(...)) or Cron(...), got "
            f"{schedule!r}{spelling_hint(schedule)}"
        )
    if isinstance(schedule, At):
        raise TypeError(
            f"task {task!r}: workers start no run for schedule=At(...); to run it once at that "
            "time, call its put_schedule(NAME, At(...)), or with_options(run_at=...).enqueue()"
        )
    if not isinstance(schedule, Recurring):
        return
    try:
        parameters.bind((), {})
    except TypeError:
        raise TypeError(
            f"task {task!r}: schedule= calls it without arguments; give its parameters defaults, "
            "or remove schedule= and call its declare_schedule(NAME, SCHEDULE, ARGUMENTS...)"
        ) from None
    if extra := undeclarable(options):
        raise TypeError(
            f"task {task!r}: {extra} does not apply to a schedule; pass {extra}=None, and give it "
            "to each enqueue with with_options"
        )


def check_values(options: Mapping[str, Any], task: str) -> None:
    """Raise ValueError for a value with which the cluster would refuse the task's jobs."""
    if isinstance(queue := options.get("queue"), str) and not re.match(QUEUE_NAME, queue):
        raise ValueError(f"task {task!r}: the name of a queue must be {NAME_RULE}, got {queue!r}")
    for name in sorted(options.keys() - _CHECKED_ELSEWHERE):
        try:
            if options[name] is not None:
                validated(normalized(NewJob(**{name: options[name]})), f"task {task!r}")
        except (ValueError, InvalidRequest) as error:
            hint = " (9 runs first)" if name == "priority" else ""
            raise ValueError(f"{error}{hint}") from None


def check_keys(options: Mapping[str, Any], signature: inspect.Signature, task: str) -> None:
    """Raise TypeError for a key that names an argument, and yet would be the same for all jobs."""
    for option in ("partition_key", "concurrency_key", "idempotency_key"):
        key = options.get(option)
        if isinstance(key, str) and key in signature.parameters:
            remedy = f"use with_options({option}={key}).enqueue(...)"
            if option == "partition_key":
                remedy = f"write tenant={key!r}"
            raise TypeError(
                f"task {task!r}: {option} is a fixed text, so all jobs would have the key {key!r}; "
                f"for the value of that argument, {remedy}, or else choose another text"
            )


def check_debounce(debounce: object, signature: inspect.Signature, task: str) -> None:
    """Raise TypeError for a mistake. A missing or misspelled `per` would merge unrelated calls."""
    if debounce is None:
        return
    if not isinstance(debounce, Debounce):
        raise TypeError(f"task {task!r}: debounce takes Debounce(delay=...), got {debounce!r}")
    key: object = debounce.key
    if not isinstance(key, str):
        raise TypeError(
            f"task {task!r}: the debounce key must be a string, got {key!r}; write "
            'Debounce(delay=...), with per="name" for one run per value of an argument'
        )
    if debounce.delay_ms is None:
        raise TypeError(f"task {task!r}: Debounce needs delay=timedelta(...)")
    parameters = signature.parameters
    if parameters and not (key or debounce.paths):
        raise TypeError(
            f"task {task!r}: Debounce must say which calls replace each other: per="
            f'"{next(iter(parameters))}" for one job per value of that argument, or key="all" '
            "for one job with the arguments of the last call"
        )
    if any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
        return
    for path in debounce.paths:
        name = path.partition(".")[0]
        if name not in parameters:
            raise TypeError(
                f"task {task!r}: debounce is per {name!r}, but the function has no such "
                f"parameter{suggestion(name, parameters)}"
            )


def with_debounced_defaults(
    sent: dict[str, Any], debounce: Debounce, parameters: Parameters
) -> dict[str, Any]:
    """Add the defaults of the omitted arguments in `per`, so that equal calls are merged.

    A default that a caller could not pass, such as a sentinel, stays omitted.
    """
    known = parameters.signature.parameters
    defaults = {}
    for name in dict.fromkeys(path.partition(".")[0] for path in debounce.paths):
        if name in sent or name not in known or known[name].default is known[name].empty:
            continue
        # The cluster compares the arguments in the payload, and an omitted one is not in it.
        default = {name: known[name].default}
        with suppress(InvalidRequest, KeyError, TypeError):
            plain = {name: parameters.encode_one(name, default[name])[0]}
            for path in debounce.paths:
                if (fields := path.split("."))[0] == name:
                    reduce(getitem, fields, plain)  # the cluster refuses a missing field
            defaults.update(default)
    return {**sent, **defaults}


def checked_aliases(name: str, aliases: Sequence[str]) -> tuple[str, ...]:
    """Return a task's aliases, and record them. Raises TypeError or ValueError."""
    if isinstance(aliases, str):
        raise TypeError(f"task {name!r}: aliases takes a list, such as [{aliases!r}]")
    for alias in aliases:
        if not isinstance(alias, str) or not alias:
            raise ValueError(f"task {name!r}: an alias must be a task name, got {alias!r}")
    if aliases:
        record_aliases(name, aliases)
    return tuple(alias for alias in dict.fromkeys(aliases) if alias != name)
