"""The names and the owner of a task's recurring jobs. They are stored, so they must not change."""

import re

from timeball.client.definitions.canonical import digest
from timeball.client.messages.schedule_list import MAX_OWNER, TASK_OWNER_PREFIX

_MAX_NAME = 64
_SCHEDULE_HASH_CHARS = 16
"""Enough for one name per user: two that are shortened must not become the same."""


def name_of(queue: str, task: str, hash_chars: int = 8) -> str:
    """Return `QUEUE.TASK`. If that is no valid job name, shorten it and append a hash."""
    name = f"{queue}.{task}"
    valid = re.sub(r"[^A-Za-z0-9_.-]", "_", name)
    if valid == name and len(name) <= _MAX_NAME:
        return name
    suffix = digest(name.encode(errors="replace"))[:hash_chars]
    return f"{valid[: _MAX_NAME - 1 - hash_chars]}-{suffix}"


def schedule_job_name(queue: str, name: str) -> str:
    """Return the name of the job of a task's named schedule."""
    return name_of(queue, name, _SCHEDULE_HASH_CHARS)


def task_owner(task: str) -> str:
    """Return the owner of the schedules that are put for a task."""
    owner = TASK_OWNER_PREFIX + task
    if len(owner) <= MAX_OWNER:
        return owner
    return f"{owner[: MAX_OWNER - 9]}-{digest(task.encode(errors='replace'))[:8]}"
