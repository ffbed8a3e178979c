"""Decides whether a declared schedule moves, now that its task has another queue.

The name of a declared job begins with its queue, so the new code declares another name, which is
a *namesake* of the old one. That is a deploy, or a second region, and at first they look alike. So
the schedule stays where it is while workers there declare it, and moves when they have stopped. If
they outlast any deploy, they are a region, and each queue has a schedule from then on.

A queue is *covered* if a task of the request's program uses it, so it is no other region's.
"""

import re
from collections.abc import Collection, Iterable
from functools import cached_property
from typing import Any, Literal, NamedTuple

from msgspec import msgpack

from timeball.client import messages
from timeball.client.definitions.job_names import name_of
from timeball.cluster.api.encoding.payloads import decode_value
from timeball.cluster.api.parsing.schedules import parse_schedule
from timeball.cluster.api.parsing.tasks import called_task
from timeball.cluster.api.writes.declarations.precedence import Precedence
from timeball.cluster.api.writes.declarations.reconciler import owner_of
from timeball.cluster.api.writes.declarations.rival_fleets import end_wait, note_wait
from timeball.cluster.api.writes.task_schedules import lookups
from timeball.cluster.dispatch.worker_registry import Presence
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.model.schedule_records import has_ended
from timeball.cluster.state.schema.declarations import Declaration, app_of_module

_HASH = re.compile(r"-[0-9a-f]{16}\Z")

Fate = Literal["moves", "waits", "stays"]


class Former(NamedTuple):
    """A schedule in its task's former queue, and what becomes of it."""

    known: Declaration
    job: Job
    fate: Fate


class Moves:
    """Serves one request, which declares or spares `names`, and covers `queues`."""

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
        self._regions: dict[tuple[str, str], bool] = {}

    def former(self, declared: messages.DeclaredJob) -> Former | None:
        """Return the schedule that a declaration may take over. Each is found once."""
        # Without `queues`, a request may lack some of its program's names.
        if not self._body.queues or self._body.submit:
            return None
        has_own = self._state.named(declared.name) is not None
        if has_own and not self._body.prune:  # only a prune merges two schedules
            return None
        left = self._left_by(_program_of(declared.module))
        if not left or self._rule.drains(app_of_module(declared.module)):
            return None
        payload = decode_value(declared.job.payload, "payload")
        candidates = left.get(called_task(payload), [])
        found = [
            (known, job)
            for known, job in candidates
            if _is_same(declared, payload, known, job) and self._has_left(declared, known, job)
        ]
        if not found:
            return None
        known, job = found[0]
        candidates.remove(found[0])
        is_covered = known.queue in self._queues
        if is_covered and self._body.prune:
            return Former(known, job, "moves")
        if has_own or (not is_covered and (len(found) > 1 or self.is_region(known))):
            return Former(known, job, "stays")
        return Former(known, job, self._fate(declared, known, job))

    def _fate(self, declared: messages.DeclaredJob, known: Declaration, job: Job) -> Fate:
        services = self._call.services
        queue = declared.job.queue
        if not self.is_served(known, job):
            if not self._rule.dry_run:
                end_wait(services, known, queue)
            return "moves"
        # Two versions are a deploy, however long it takes.
        if self._rule.dry_run or self._rule.is_of_other_version(known):
            return "waits"
        return "stays" if note_wait(services, known, queue) else "waits"

    def is_served(self, known: Declaration, job: Job) -> bool:
        """Return whether a worker runs that declares a schedule and serves its queue.

        The hold alone would leave the runs without a worker for two minutes after the last one
        has signed off.
        """
        if is_stopped(job) or not self._rule.is_held(("schedule", known.name, known.queue)):
            return False
        workers = self._call.services.dispatcher.workers()
        is_unheard = not workers.is_complete and workers.last_seen_ms(known.queue) is None
        if is_unheard and not (self._rule.force or self._body.prune):
            return True  # a new leader has yet to hear from them
        return any(_has_as_own(each, job.options.task) for each in workers.of_queue(known.queue))

    def is_region(self, known: Declaration) -> bool:
        """Return whether a schedule's queue runs others that also run in the request's queues."""
        key = known.module, known.queue
        if key not in self._regions:
            self._regions[key] = any(
                self.has_twin(other, job)
                for other in self._state.declarations.of_module(known.module)
                if other.queue == known.queue and (job := self._call.named_job(other.name))
            )
        return self._regions[key]

    def has_twin(self, known: Declaration, job: Job) -> bool:
        """Return whether the program's namesake of a schedule has a job of its own."""
        return any(map(self._call.named_job, self.namesakes(known, job)))

    def namesakes(self, known: Declaration, job: Job) -> list[str]:
        """Return the names under which the program has a schedule in other queues."""
        return [
            name
            for name, queue in self._names_by_start.get(_start(known.name, known.queue), ())
            if _are_namesakes(name, queue, job.options.task, known)
            and self._may_succeed(name, known, job)
        ]

    @cached_property
    def _names_by_start(self) -> dict[str, list[tuple[str, str]]]:
        found: dict[str, list[tuple[str, str]]] = {}
        for name in (*(each.name for each in self._body.jobs), *self._body.others):
            # The request may have only the name. Its queue ends at one of the dots.
            for dot in re.finditer(r"\.", name):
                if (queue := name[: dot.start()]) in self._queues:
                    found.setdefault(_start(name, queue), []).append((name, queue))
        return found

    def _may_succeed(self, name: str, known: Declaration, job: Job) -> bool:
        """It may, unless the cluster knows the name as that of another schedule."""
        declaration = self._state.declarations.get(name)
        if not (declaration and declaration.fingerprint and self._call.may_use(declaration.queue)):
            return True
        new = self._call.named_job(name)
        if new is None or new.options.task != job.options.task:
            return False
        if _program_of(declaration.module) != _program_of(known.module):
            return False
        return _arguments_agree(name, msgpack.decode(new.payload), known, job)

    def shares_queue(self, known: Declaration) -> bool:
        """Return whether the request covers another queue of the program that had a schedule."""
        return any(queue in self._queues for queue in known.other_queues)

    def is_of_deployment(self, known: Declaration, job: Job) -> bool:
        """Return whether a schedule's app had the same default queue as the request's has."""
        app = app_of_module(known.module)
        app_queue = (self._body.app_queues or {}).get(app)
        if app_queue == known.app_queue:
            return True
        # Only a put records it. Its task has it too, unless another deployment has taken the task.
        task = lookups.declared(self._state, job.options.task, app, known.queue)
        return task is not None and app_queue == lookups.app_queue_of(task)

    def _left_by(self, program: str) -> dict[str, list[tuple[Declaration, Job]]]:
        """Return the jobs that a program has declared and the request lacks, by task."""
        if program not in self._left:
            left = self._left[program] = {}
            for known in self._state.declarations:
                if _program_of(known.module) != program:
                    continue
                # A declaration without a fingerprint only remembers a removal.
                if known.fingerprint and known.name not in self._names:
                    job = self._call.named_job(known.name) or self._call.ended_schedule(known.name)
                    if job is not None and owner_of(job) == messages.CODE_OWNER:
                        left.setdefault(job.options.task, []).append((known, job))
            for candidates in left.values():
                # A covered queue comes first: the others may be regions.
                candidates.sort(key=lambda each: each[0].queue not in self._queues)
        return self._left[program]

    def _has_left(self, declared: messages.DeclaredJob, known: Declaration, job: Job) -> bool:
        now_ms = self._call.services.now_ms()
        if job.timetable_ended and has_ended(job, now_ms):
            plan = parse_schedule(declared.job.schedule, "", now_ms, former=job.timetable)
            if plan.timetable != job.timetable:  # other times begin a new round
                return False
        if known.queue in self._queues:
            return True
        # Another service of the app may have a task of the same name, in a module of its own.
        is_loaded = known.module == declared.module or known.module in self._body.modules
        if (is_loaded or self.shares_queue(known)) and self.is_of_deployment(known, job):
            return True
        own = self._state.declarations.get(declared.name)
        return own is not None and own.may_move_back and own.moved_to == known.name


def is_stopped(job: Job | None) -> bool:
    """Return whether a job is a schedule that has stopped because no code declares it."""
    return job is not None and job.recurrence is not None and bool(job.recurrence.stopped)


def _program_of(module: str) -> str:
    """Return where a task's name means one task: in its app, or else only in its module."""
    app = app_of_module(module)
    return f"{app}/" if app else module


def _has_as_own(worker: Presence, task: str) -> bool:
    """Whether a worker's code may give a task the queue of this entry, and not only a copy."""
    tasks = worker.profile.tasks
    return (tasks is None or task in tasks) and task not in (worker.own_queues or ())


def _start(name: str, queue: str) -> str:
    """Return the start of a name after its queue, which shortening leaves as it is."""
    return _HASH.sub("", name.removeprefix(queue))[:24]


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


def meant_jobs(state: StateMachine, jobs: Iterable[tuple[str, Job]]) -> list[tuple[str, Job]]:
    """Return those of these named jobs that the code certainly declares.

    A worker that serves a renamed task declares one of its names. The program's other workers list
    them all in `others`. After a rollback, two of those names can have a job.
    """
    by_schedule: dict[str, list[tuple[str, Job]]] = {}
    for name, job in jobs:
        task = None
        if name == name_of(job.queue, job.options.task):
            task = lookups.present(state, job.options.task, job.options.app, job.queue)
        key = name if task is None else name_of(job.queue, task.name)
        by_schedule.setdefault(key, []).append((name, job))
    meant = []
    for named in by_schedule.values():
        running = [each for each in named if not is_stopped(each[1])]
        # Between two that run, the workers that serve the task decide.
        if len(running) < 2:
            meant.append((running or named)[0])
    return meant
