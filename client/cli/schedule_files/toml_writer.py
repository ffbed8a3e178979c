"""Writes recurring jobs as a schedule file that applies without a change.

Payloads are compared byte by byte, so they are written inline, which keeps the order of their keys.
TOML libraries move nested tables to the end.
"""

import base64
import json
import re
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from timeball.client import messages
from timeball.client.cli.options.types import format_duration
from timeball.client.cli.schedule_files import keys
from timeball.client.definitions.headers import is_call
from timeball.client.messages.schedules import INTERVAL_OPTIONS
from timeball.client.runners.job_command import Command

Table = dict[str, Any]

_DEFAULT_JOB = messages.JobPut(schedule=messages.Every(interval_ms=1_000))


def write_schedule_file(owner: str, schedules: Iterable[messages.ScheduleView]) -> str:
    """Return a file whose default owner is `owner`. Each job needs its name and steps."""
    remark = "" if owner else "  # set a name to manage these jobs with this file"
    lines = [f"owner = {_value(owner)}{remark}"]
    for schedule in schedules:
        assert schedule.name is not None
        job = schedule.job
        header = f"schedules.{_key(schedule.name)}"
        # The owner has a key of its own, and the reader refuses it as a tag.
        own_tag = messages.OWNER_TAG + schedule.owner if schedule.owner else None
        tags = tuple(tag for tag in job.tags if tag != own_tag)
        table = _schedule(job.schedule) | _work(msgspec.structs.replace(job, tags=tags))
        if schedule.owner != owner:
            table["owner"] = schedule.owner
        if (record := _record(schedule)) is not None:
            table["record"] = record
        lines += ["", f"# {schedule.description}", f"[{header}]", *_lines(table)]
        for name, given in (job.steps or {}).items():
            step = msgspec.convert(given, messages.NewStep)
            lines += ["", f"[{header}.steps.{_key(name)}]", *_lines(_step(step))]
    return "\n".join(lines) + "\n"


def _record(schedule: messages.ScheduleView) -> messages.ScheduleRecord | None:
    """Return what another cluster needs to go on with a schedule; None if it may begin there."""
    timetable = schedule.job.timetable
    definition = schedule.job.schedule
    assert timetable is not None
    assert isinstance(definition, messages.Timetable)
    progress = schedule.progress or messages.ScheduleProgress(timetable.runs or 0, None, False)
    record = messages.ScheduleRecord(
        runs=progress.runs,
        previous_success=progress.previous_success_at,
        skipped=list(timetable.skipped_times),
        # One that has left the code must not run there either.
        paused=timetable.paused is not None or timetable.stopped is not None,
        pause_reason=timetable.paused.reason if timetable.paused else timetable.stopped or "",
        resumes=None if timetable.stopped else timetable.resumes_at,
    )
    has_run_at_once = getattr(definition, "immediately", False) and not progress.owes_immediate_run
    return record if has_run_at_once or record != messages.ScheduleRecord() else None


def _lines(table: Table) -> list[str]:
    return [f"{key} = {_value(value)}" for key, value in table.items()]


def _step(step: messages.NewStep) -> Table:
    table = _work(step) | _changed(step, messages.NewStep(), {"after": "after", "when": "when"})
    if isinstance(step.schedule, messages.After):
        table["delay"] = format_duration(step.schedule.delay_ms)
    return table


def _schedule(schedule: messages.Schedule | None) -> Table:
    assert isinstance(schedule, messages.Timetable)
    if isinstance(schedule, messages.Union):
        table: Table = {"rules": [_rule(rule) for rule in schedule.schedules]}
    else:
        table = _rule(schedule)
    table |= _changed(schedule, _DEFAULT_JOB.schedule, keys.RECURRING)
    if schedule.overlap == "buffer_all":  # which has another default
        table["catch_up"] = schedule.catch_up
    if schedule.exclude:
        table["exclude"] = [_exclusion(exclusion) for exclusion in schedule.exclude]
    return table


def _rule(rule: object) -> Table:
    if isinstance(rule, messages.Cron | messages.CronRule):
        return {"cron": rule.expression, "time_zone": rule.time_zone}
    if isinstance(rule, messages.Interval):
        fields = {"every": "interval_ms", "anchor": "anchor"} | {k: k for k in INTERVAL_OPTIONS}
        table = _changed(rule, messages.Interval(), fields)
        if rule.interval_ms and rule.time_zone:  # or the zone might be read as the exclusions'
            table["calendar"] = True
        return table
    if isinstance(rule, messages.Every | messages.EveryRule):
        return {"every": format_duration(rule.interval_ms), "anchor": rule.anchor}
    assert isinstance(rule, messages.AtRule)
    return {"at": rule.times}


def _exclusion(exclusion: messages.DatesExcluded | messages.WindowExcluded) -> Table:
    if isinstance(exclusion, messages.DatesExcluded):
        return {"dates": exclusion.dates, "time_zone": exclusion.time_zone}
    return {"window": exclusion.expression, "time_zone": exclusion.time_zone}


def _work(job: messages.JobView | messages.NewStep) -> Table:
    command = Command.of(job.payload)
    # Reading `command` adds its requirements, so that key fits only a job that has them all.
    if command is not None and set(command.requires()) <= set(job.requires):
        table: Table = msgspec.to_builtins(command)
        requires = tuple(tag for tag in job.requires if tag not in command.requires())
        job = msgspec.structs.replace(job, requires=requires, task="")
    else:
        table = _payload(job.payload, job.task)
        if is_call(job.payload) or job.task:
            table["task_options"] = False  # the export states every option that the job has
    table = {"queue": job.queue} | table | _changed(job, _DEFAULT_JOB, keys.JOB)
    if retry := _changed(job.retry, _DEFAULT_JOB.retry, keys.RETRY):
        table["retry"] = retry
    return table


def _payload(payload: object, task: str) -> Table:
    """Choose the plainest key that gives the same bytes. TOML has no null, and JSON no bytes."""
    if payload is None and not task:
        return {}
    kinds = _kinds(payload)
    if not kinds <= {str, int, float, bool, type(None)}:
        return {"payload_msgpack": base64.b64encode(msgspec.msgpack.encode(payload)).decode()}
    if type(None) in kinds:
        return {"payload_json": msgspec.json.encode(payload).decode()}
    # The reader builds exactly these two keys in this order, so only then are the bytes the same.
    if isinstance(payload, dict) and list(payload) == ["task", "args"]:
        arguments = payload["args"]
        if task and payload["task"] == task and isinstance(arguments, dict):
            # With no payload key, the reader builds a call without arguments from the job's `task`.
            return {"task": task, "args": arguments} if arguments else {}
    return {"payload": payload}


def _kinds(value: object) -> set[type]:
    """Return the types of the scalars in a value."""
    if isinstance(value, dict | list):
        items = value.values() if isinstance(value, dict) else value
        return set().union(*map(_kinds, items))
    return {type(value)}


def _changed(value: object, default: object, fields: Mapping[str, str]) -> Table:
    """Return the fields that differ from their defaults, under their keys."""
    table: Table = {}
    for key, field in fields.items():
        item = getattr(value, field)
        if item != getattr(default, field):
            if field.endswith("_ms"):
                many = isinstance(item, tuple)
                item = list(map(format_duration, item)) if many else format_duration(item)
            table[key] = item
    return table


def _key(key: str) -> str:
    return key if re.fullmatch(r"[\w-]+", key, re.ASCII) else _value(key)


def _value(value: object) -> str:
    if isinstance(value, messages.Request):
        # TOML has no null, so a field that is None is left out.
        value = {key: item for key, item in msgspec.to_builtins(value).items() if item is not None}
    if isinstance(value, dict):
        pairs = ", ".join(f"{_key(key)} = {_value(item)}" for key, item in value.items())
        return f"{{ {pairs} }}" if pairs else "{}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_value, value))}]"
    # JSON's scalars are TOML's, except that JSON leaves some control characters unescaped.
    text = json.dumps(value, ensure_ascii=False)
    return "".join(char if char.isprintable() else f"\\U{ord(char):08X}" for char in text)
