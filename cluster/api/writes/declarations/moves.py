"""Finds the job that a declared schedule had before its task got another queue.

The name of a declared job begins with its queue, so the new code declares a second one. That may be
a move, or a second region. It counts as a move if the program vouches for the old queue, or if one
deployment of an app has had both; see `task_schedules.lookups`.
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
from timeball.cluster.api.writes.declarations.rival_fleets import LONGEST_DEPLOY_S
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
        self._rule, self._body, self._names, self._queues = rule, body, names, queues
        self._call, self._state = rule.call, rule.call.services.state
        self._left: dict[str, dict[str, list[tuple[Declaration, Job]]]] = {}

    def former(self, declared: messages.DeclaredJob) -> tuple[Declaration, Job] | None:
        """Return a schedule's declaration and job in its former queue. Each is found once."""
        left, app = self._left_by(declared.module), app_of_module(declared.module)
        if not left or self._body.submit or self._rule.drains(app):
            return None
        payload = decode_value(declared.job.payload, "payload")
        candidates = left.get(called_task(payload), [])
        for at, (known, job) in enumerate(candidates):
            if _is_same(declared, payload, known, job) and self._has_left(declared, known, job):
                return candidates.pop(at)
        return None

    def is_moved(self, removed: Declaration) -> bool:
        """Return whether the request has a removed schedule in another queue now."""
        for declared in self._jobs_by_start.get(_start(removed.name, removed.queue), ()):
            task = called_task(decode_value(declared.job.payload, "payload"))
            if _are_namesakes(declared, task, removed):
                return self._is_of_deployment(removed, task)
        return False

    @cached_property
    def _jobs_by_start(self) -> dict[str, list[messages.DeclaredJob]]:
        found: dict[str, list[messages.DeclaredJob]] = {}
        for declared in self._body.jobs:
            found.setdefault(_start(declared.name, declared.job.queue), []).append(declared)
        return found

    def _is_of_deployment(self, known: Declaration, name: str) -> bool:
        app, app_queues = app_of_module(known.module), self._body.app_queues or {}
        task = lookups.declared(self._state, name, app, known.queue)
        return task is not None and app_queues.get(app) == lookups.app_queue_of(task)

    def _left_by(self, module: str) -> dict[str, list[tuple[Declaration, Job]]]:
        """Return the jobs that a module no longer declares, by task."""
        if module not in self._left:
            left = self._left[module] = {}
            for known in self._state.declarations.of_module(module):
                if known.fingerprint and known.name not in self._names:
                    job = self._call.named_job(known.name) or self._call.ended_schedule(known.name)
                    if job is not None and owner_of(job) == messages.CODE_OWNER:
                        left.setdefault(job.options.task, []).append((known, job))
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


def _is_same(declared: messages.DeclaredJob, payload: Any, known: Declaration, job: Job) -> bool:
    """Whether it is the same schedule. Where a name has a hash, its arguments must agree too."""
    if not _are_namesakes(declared, job.options.task, known):
        return False
    if job.timetable_ended or not (_HASH.search(declared.name) or _HASH.search(known.name)):
        return True
    call = msgpack.decode(job.payload)
    return isinstance(call, dict) and call.get("args") == payload.get("args")


def _are_namesakes(declared: messages.DeclaredJob, task: str, known: Declaration) -> bool:
    """Whether two names differ only in their queues, as far as shortened ones show that."""
    queue = declared.job.queue
    if queue == known.queue or not task:
        return False
    if declared.name == name_of(queue, task):
        return known.name == name_of(known.queue, task)
    labels = declared.name.removeprefix(queue), known.name.removeprefix(known.queue)
    if not any(map(_HASH.search, labels)):
        return labels[0] == labels[1]
    shorter, longer = sorted((_HASH.sub("", label) for label in labels), key=len)
    return longer.startswith(shorter)
