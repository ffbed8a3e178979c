"""Notices two fleets of workers that run one app, and give one of its tasks different queues.

That counts as a move of the task, and takes its users' schedules along. In a deploy the old fleet
stops soon. One that *lasts* is probably another environment, such as production beside staging.

For a task of an app, `Services.rivals` has the queue of the fleet whose declaration is not in
effect, and the times of the first and the latest request of such a fleet. Only the leader knows
them. Each deploy of either fleet puts its declaration in effect, and the time goes on.
It has the same times for the declared schedules that wait to move (see `moves`).
"""

import asyncio
import math
from typing import Final

from timeball.cluster.api.writes.declarations.unapplied import MAX_UNAPPLIED
from timeball.cluster.api.writes.task_schedules.lookups import app_queue_of
from timeball.cluster.services.node import Services
from timeball.cluster.state.schema.declarations import Declaration, Subject, TaskDeclaration

LONGEST_DEPLOY_S: Final = 600


def note_rival(services: Services, task: TaskDeclaration, queue: str) -> None:
    """Record that a worker of the same deployment has the task in another queue."""
    _note(services, _subject(task.name, task.app, app_queue_of(task)), queue)


def note_wait(services: Services, known: Declaration, queue: str) -> bool:
    """Record that a schedule waits to move to `queue`. Return whether both fleets have lasted."""
    return _note(services, _wait_subject(known, queue), queue) >= LONGEST_DEPLOY_S


def end_wait(services: Services, known: Declaration, queue: str) -> None:
    """Forget a wait, so that deploys and rollbacks in quick succession do not add up."""
    services.rivals.pop(_wait_subject(known, queue), None)


def _wait_subject(known: Declaration, queue: str) -> Subject:
    return "wait", known.module, f"{known.queue}/{queue}"


def _note(services: Services, subject: Subject, queue: str) -> float:
    """Return for how many seconds both fleets have been running."""
    now_s = asyncio.get_running_loop().time()
    holds = services.declaration_holds
    _, since_s, _ = services.rivals.pop(subject, (queue, now_s, now_s))
    if not holds.is_held(subject):  # the other fleet had stopped, so its time starts again
        since_s = now_s
    services.rivals[subject] = queue, since_s, now_s
    holds.confirm(subject)
    if len(services.rivals) > MAX_UNAPPLIED:
        del services.rivals[next(iter(services.rivals))]
    return now_s - since_s


def rivalry(services: Services, task: TaskDeclaration) -> str:
    """Return the warning for the workers of both fleets, once both have lasted; else ""."""
    queue = _lasting_queue(services, _subject(task.name, task.app, app_queue_of(task)))
    # A deploy may have put the rival's queue in effect, and then there is no other to name.
    if queue in ("", task.queue):
        return ""
    return (
        f"two fleets of app {task.app!r} have had it in the queues {queue!r} and {task.queue!r} "
        f"for over ten minutes, and its users' schedules all run in {task.queue!r}; if both are "
        "meant to stay, give each App its own name"
    )


def next_lasting_s(services: Services) -> float:
    """Return in how many seconds two fleets will next have outlasted a deploy."""
    now_s = asyncio.get_running_loop().time()
    left_s = (since_s + LONGEST_DEPLOY_S - now_s for _, since_s, _ in services.rivals.values())
    return min((each for each in left_s if each > 0), default=math.inf)


def _subject(task: str, app: str, app_queue: str) -> Subject:
    """Return the subject that is held while the other fleet runs."""
    # Nothing declares this kind. It only borrows the holds' tracking of live workers.
    return "rival", task, f"{app}/{app_queue}"


def _lasting_queue(services: Services, subject: Subject) -> str:
    queue, since_s, seen_s = services.rivals.get(subject, ("", 0, 0))
    has_lasted = seen_s - since_s >= LONGEST_DEPLOY_S
    return queue if has_lasted and services.declaration_holds.is_held(subject) else ""
