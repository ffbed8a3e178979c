"""`PreparedCall`: a call with its own options, for `enqueue_many`."""

from msgspec.structs import replace

from timeball.client.definitions.times import normalized
from timeball.client.errors import InvalidRequest
from timeball.client.messages import NewJob
from timeball.client.messages.validation import validated
from timeball.client.tasks.base import AnyTask


class PreparedCall:
    """A checked call of a task, with its options. It becomes a job in that task's `enqueue_many`.

    Get one from `Task.prepare`.
    """

    __slots__ = ("_job", "_task")

    def __init__(self, task: AnyTask, job: NewJob) -> None:
        self._task = task
        # A node would find an invalid option only after it has accepted the earlier requests.
        self._job = normalized(job)
        try:
            # The task has already checked the arguments.
            validated(replace(self._job, payload=None), f"task {task.name!r}")
        except ValueError as error:
            raise InvalidRequest(str(error)) from None

    def __repr__(self) -> str:
        return f"<prepared call of task {self._task.name!r}>"


def unpack(call: PreparedCall, sender: AnyTask) -> tuple[AnyTask, NewJob]:
    """Return a call's task and job. Raises TypeError unless it suits a batch of `sender`."""
    task = call._task
    if task._hooks is not sender._hooks:  # all copies of a task share them
        raise TypeError(
            f"{sender.name}: this call was prepared by another task, {task.name}; pass it to "
            "that task's enqueue_many"
        )
    # The sender writes the whole batch, so this job would silently miss its own transaction.
    if task._connection is not None and task._connection is not sender._connection:
        raise TypeError(
            f"{sender.name}: using() applies to a whole batch; call it before enqueue_many, and "
            "not before prepare"
        )
    ignored = sender._given_options - task._given_options
    if sender.headers.keys() - task.headers.keys():
        ignored |= {"headers"}
    if ignored:
        raise TypeError(
            f"{sender.name}: a prepared call has its own options, so it would not get "
            f"{', '.join(sorted(ignored))}; call with_options before prepare"
        )
    return task, call._job
