"""What the workers of a queue can run, stored so that it is known while none is running."""

from typing import Final

import msgspec

MAX_PROFILES_PER_QUEUE: Final = 16
MAX_PROFILE_BYTES: Final = 8 * 1024 * 1024
"""Of all profiles together."""
APP_TAG: Final = "of-app:"
"""With the name of an app after it, the tag of a worker that takes that app's jobs too."""
LEFTOVER: Final = " (draining)"
"""Follows the task name of an unpinned job that only a draining version can take."""

type ProfileKey = tuple[str, tuple[str, ...], tuple[str, ...]]


class WorkerProfile(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The latest worker of a queue that had these apps and tags. All tuples are sorted."""

    queue: str
    apps: tuple[str, ...]
    tags: tuple[str, ...]
    tasks: tuple[str, ...]
    """Empty if it takes any task."""
    code: str

    @property
    def key(self) -> ProfileKey:
        """A profile replaces the one that has the same key."""
        return self.queue, self.apps, self.tags
