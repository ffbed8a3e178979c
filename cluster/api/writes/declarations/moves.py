"""Finds the job that a declared schedule had before its task got another queue.

The name of a declared job begins with its queue, so the new code declares a second one. That may be
a move, or a second region. `former` finds the old job if the program vouches for its queue, or if
one deployment of an app has had both queues (see `task_schedules.lookups`). `may_take` says whether
a prune moves it.

These rules are frozen. docs/reference/edge-cases/schedules.md has their table.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from functools import cached_property
from typing import Any

from msgspec import msgpack

from timeball.client import messages
from timeball.client.definitions.job_names import name_of
from timeball.cluster.api.encoding.payloads import decode_value
from timeball.cluster.api.parsing.schedules import parse_schedule
from timeball.cluster.api.parsing.tasks import called_task
from timeball.cluster.api.writes.declarations.precedence import Precedence
from timeball.cluster.api.writes.declarations.reconciler import owner_of
from timeball.cluster.api.writes.declarations.rival_fleets import (
    LONGEST_DEPLOY_S,
    has_lasting_fleets,
)
from timeball.cluster.api.writes.task_schedules import lookups
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.model.schedule_records import has_ended
from timeball.cluster.state.schema.declarations import Declaration, app_of_module

_HASH = re.compile(r"-[0-9a-f]{16}\Z")


class Moves:
    """Serves one request, which declares or spares `names`, and vouches for `queues`."""

    def __init__(
        self,
        rule: Precedence,
        body: messages.ScheduleDeclaration,
        names: Collection[str],
        queues: Collection[str],
    ) -> None:
        self._rule = rule
        self._body = body
        self._names = names
        self._queues = queues
        self._call = rule.call
        self._state = rule.call.services.state
        self._left: dict[str, dict[str, list[tuple[Declaration, Job]]]] = {}
        self._postponed: dict[str, list[tuple[str, str]]] = {}
        """Names with their queues, by `_start`."""

    def former(self, declared: messages.DeclaredJob) -> tuple[Declaration, Job] | None:
        """Return a schedule's declaration and job in its former queue. Each is found once."""
        left = self._left_by(declared.module)
        app = app_of_module(declared.module)
        # A submit only creates, and a draining version declares nothing, so neither moves a job.
        if not left or self._body.submit or self._rule.drains(app):
            return None
        payload = decode_value(declared.job.payload, "payload")
        candidates = left.get(called_task(payload), [])
        for at, (known, job) in enumerate(candidates):
            if _is_same(declared, payload, known, job) and self._has_left(declared, known, job):
                return candidates.pop(at)
        return None

    def may_take(self, declared: messages.DeclaredJob, known: Declaration) -> bool:
        """Return whether a prune moves the schedule that `former` has found."""
        if known.queue in self._queues:
            return True
        app = app_of_module(known.module)
        app_queue = (self._body.app_queues or {})[app]  # `former` has matched it
        # Fleets that outlast a deploy are probably two environments, and each keeps its schedule.
        if has_lasting_fleets(self._call.services, app, app_queue):
            return False
        return (declared.job.queue, _task_of(declared)) not in self._scheduled_tasks

    def postpone(self, name: str) -> None:
        """Record a job that the code declares, but that this request does not put."""
        # The request may have only the name. Its queue ends at one of the dots.
        for dot in re.finditer(r"\.", name):
            if (queue := name[: dot.start()]) in self._queues:
                self._postponed.setdefault(_start(name, queue), []).append((name, queue))

    def successor(self, known: Declaration, job: Job) -> str:
        """Return the postponed name to which a later prune may move a schedule; else ""."""
        for name, queue in self._postponed.get(_start(known.name, known.queue), ()):
            is_namesake = _are_namesakes(name, queue, job.options.task, known)
            if is_namesake and self._may_succeed(name, known, job):
                return name
        return ""

    def _may_succeed(self, name: str, known: Declaration, job: Job) -> bool:
        """It may, unless the cluster knows the name as that of another schedule."""
        declaration = self._state.declarations.get(name)
        if not (declaration and declaration.fingerprint and self._call.may_use(declaration.queue)):
            return True
        new = self._call.named_job(name)
        if new is None or (declaration.module, new.options.task) != (
            known.module,
            job.options.task,
        ):
            return False
        return _arguments_agree(name, msgpack.decode(new.payload), known, job)

    @cached_property
    def _scheduled_tasks(self) -> set[tuple[str, str]]:
        """The queues and tasks of the request's jobs that the cluster has already."""
        return {
            (declared.job.queue, _task_of(declared))
            for declared in self._body.jobs
            if (known := self._state.declarations.get(declared.name)) and known.fingerprint
        }

    def is_moved(self, removed: Declaration) -> bool:
        """Return whether the request has a removed schedule in another queue now."""
        for declared in self._jobs_by_start.get(_start(removed.name, removed.queue), ()):
            task = _task_of(declared)
            if _are_namesakes(declared.name, declared.job.queue, task, removed):
                return self._is_of_deployment(removed, task)
        return False

    @cached_property
    def _jobs_by_start(self) -> dict[str, list[messages.DeclaredJob]]:
        found: dict[str, list[messages.DeclaredJob]] = {}
        for declared in self._body.jobs:
            found.setdefault(_start(declared.name, declared.job.queue), []).append(declared)
        return found

    def _is_of_deployment(self, known: Declaration, name: str) -> bool:
        app = app_of_module(known.module)
        app_queues = self._body.app_queues or {}
        task = lookups.declared(self._state, name, app, known.queue)
        return task is not None and app_queues.get(app) == lookups.app_queue_of(task)

    def _left_by(self, module: str) -> dict[str, list[tuple[Declaration, Job]]]:
        """Return the jobs that a module no longer declares, by task."""
        if module not in self._left:
            left = self._left[module] = {}
            for known in self._state.declarations.of_module(module):
                # A declaration without a fingerprint only remembers a removal.
                if known.fingerprint and known.name not in self._names:
                    job = self._call.named_job(known.name) or self._call.ended_schedule(known.name)
                    if job is not None and owner_of(job) == messages.CODE_OWNER:
                        left.setdefault(job.options.task, []).append((known, job))
            for candidates in left.values():
                # A queue that the program vouches for comes first: the others may be regions.
                candidates.sort(key=lambda each: each[0].queue not in self._queues)
        return self._left[module]

    def _has_left(self, declared: messages.DeclaredJob, known: Declaration, job: Job) -> bool:
        now_ms = self._call.services.now_ms()
        if job.timetable_ended and has_ended(job, now_ms):
            plan = parse_schedule(declared.job.schedule, "", now_ms, former=job.timetable)
            if plan.timetable != job.timetable:  # other times begin a new round
                return False
        if known.queue in self._queues:
            return True
        if not self._is_of_deployment(known, job.options.task):
            return False
        new = self._state.named(declared.name)
        both_ms = 0 if new is None else now_ms - max(new.created_ms, job.created_ms)
        is_served = self._rule.is_held(("schedule", known.name, known.queue))
        return not (is_served and both_ms >= LONGEST_DEPLOY_S * 1_000)  # as two regions are


def _start(name: str, queue: str) -> str:
    """Return the start of a name after its queue, which shortening leaves as it is."""
    return _HASH.sub("", name.removeprefix(queue))[:24]


def _task_of(declared: messages.DeclaredJob) -> str:
    return called_task(decode_value(declared.job.payload, "payload"))


def _is_same(declared: messages.DeclaredJob, payload: Any, known: Declaration, job: Job) -> bool:
    is_namesake = _are_namesakes(declared.name, declared.job.queue, job.options.task, known)
    return is_namesake and _arguments_agree(declared.name, payload, known, job)


def _arguments_agree(name: str, payload: Any, known: Declaration, job: Job) -> bool:
    """Where a name has a hash, only the arguments show that it is the same schedule."""
    # Of an ended schedule's payload, the state keeps only a digest.
    if job.timetable_ended or not (_HASH.search(name) or _HASH.search(known.name)):
        return True
    call = msgpack.decode(job.payload)
    return isinstance(call, dict) and call.get("args") == payload.get("args")


def _are_namesakes(name: str, queue: str, task: str, known: Declaration) -> bool:
    """Whether two names differ only in their queues, as far as shortened ones show that."""
    if queue == known.queue or not task:
        return False
    if name == name_of(queue, task):
        return known.name == name_of(known.queue, task)
    labels = name.removeprefix(queue), known.name.removeprefix(known.queue)
    if not any(map(_HASH.search, labels)):
        return labels[0] == labels[1]
    shorter, longer = sorted((_HASH.sub("", label) for label in labels), key=len)
    return longer.startswith(shorter)
