"""Notices two fleets of workers that run one app, and give one of its tasks different queues.

That counts as a move of the task, and takes its users' schedules along. In a deploy the old fleet
stops soon. One that stays is probably another environment, such as production beside staging.

For a declaration in effect, `Services.rivals` has the other fleet's queue, and the times of its
first and its latest request. Only the leader knows them.
"""

from __future__ import annotations

import asyncio
from typing import Final

from timeball.cluster.api.writes.declarations.unapplied import MAX_UNAPPLIED
from timeball.cluster.services.node import Services
from timeball.cluster.state.schema.declarations import TaskDeclaration

LONGEST_DEPLOY_S: Final = 600
_RIVAL: Final = "rival"
"""The kind of the subject that is held while the other fleet runs."""


def note_rival(services: Services, task: TaskDeclaration, queue: str) -> None:
    """Record that a worker of the same deployment has the task in another queue."""
    subject, now_s = ("task", task.name, task.queue), asyncio.get_running_loop().time()
    holds, rival = services.declaration_holds, (_RIVAL, task.name, task.queue)
    _, since_s, _ = services.rivals.pop(subject, (queue, now_s, now_s))
    services.rivals[subject] = queue, since_s if holds.is_held(rival) else now_s, now_s
    holds.confirm(rival)
    if len(services.rivals) > MAX_UNAPPLIED:
        del services.rivals[next(iter(services.rivals))]


def rivalry(services: Services, task: TaskDeclaration) -> str:
    """Return the warning for the workers of both fleets, once both have stayed; else ""."""
    queue, since_s, seen_s = services.rivals.get(("task", task.name, task.queue), ("", 0, 0))
    is_running = services.declaration_holds.is_held((_RIVAL, task.name, task.queue))
    if seen_s - since_s < LONGEST_DEPLOY_S or not is_running:
        return ""
    return (
        f"two fleets of app {task.app!r} have had it in the queues {queue!r} and {task.queue!r} "
        f"for over ten minutes, and its users' schedules all run in {task.queue!r}; if both are "
        "meant to stay, give each App its own name"
    )
