"""What is stored so that the schedules of `put_schedule` follow their task (decision 0053)."""

from typing import Final

import msgspec

from timeball.cluster.state.schema.bounds import MAX_QUEUE_CHARS

OWNER_PREFIX: Final = "managed-by:task:"
"""A named recurring job with a tag that starts like this is a *task's schedule*."""
MAX_NAME_CHARS: Final = 255
MAX_FORMER_QUEUES: Final = 32


class TaskPut(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a put has said about a task's schedule. A client before this record says none of it."""

    # The job keeps its name when it follows its task, so a later put needs this to find it.
    home: str
    """The queue with which the job's name begins. The job may have left it."""
    # Comparing values would not tell: a put may give the value that the code happens to have.
    given: tuple[str, ...] = ()
    """The options that do not follow the task, by their names in the API, sorted."""
    declared_in: str = ""
    """The queue of the task's declaration; "" if the put's API key may use any."""
    name: str = ""
    """The name that the put gave, unless the job's name shows it."""
    app_queue: str = ""
    """As in `Lineage`."""
    put_in: str = ""
    """The queue that the latest put named; "" if that was `home`, with the job in it (level 19)."""

    def stored(self) -> tuple[object, ...]:
        """Return the fields as a snapshot contains them."""
        fields = msgspec.structs.astuple(self)
        # The same state must give the same bytes as in a release of level 18, which lacks it.
        return fields if self.put_in else fields[:-1]

    def is_valid(self) -> bool:
        texts = (self.home, self.declared_in, self.app_queue, self.put_in, *self.given)
        return (
            bool(self.home)
            and max(len(self.given), *map(len, texts)) <= MAX_QUEUE_CHARS
            and len(self.name) <= MAX_NAME_CHARS
        )


class Lineage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a task's declaration knows of its origin, and of the declarations before it."""

    # The leader moves schedules later and by itself, so it needs the rights of the declaring key.
    scope: tuple[str, ...] = ()
    """Of the API key that has declared it. No schedule is changed beyond it."""
    is_copy: bool = False
    """Whether its queue is not that of the task's decorator. No schedule follows a copy."""
    former_queues: tuple[str, ...] = ()
    """The queues that the task has left, latest first."""
    # An older client does not say which options it has given. Those that differ from this count as
    # given.
    baseline: tuple[str, bytes] | None = None
    """The queue and the definition with which schedules without a `TaskPut` were put."""
    takes_over: str = ""
    """The name that the task had until a rollback."""
    app_queue: str = ""
    """The default queue of its app, which tells deployments of one app apart; "" if not known."""
