"""Only an admin defines a job of Timeball's own tasks.

Their arguments are a shell command, or a message and its recipients. So a key that writes them acts
with the rights of the worker, which no other role is meant to have.

To define a job is to create it, to change it, or to declare a task that leads to it. Running it
again as an admin has defined it is not: a trigger, a retry, or a copy with the same arguments.

A node cannot read a payload that is in the object store as a whole. A worker refuses such a call.
"""

# Compiled with mypyc.

from timeball.client.errors import PermissionDenied
from timeball.client.messages import OWN_TASKS, Reaction
from timeball.cluster.api.parsing.tasks import called_task
from timeball.cluster.search.arguments import outline_of
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.definitions import NewJob
from timeball.cluster.state.schema.workflows import decode_steps


def require_may_define(call: ScopedCall, task: str, on_end: Reaction | None = None) -> None:
    """Raise PermissionDenied if the caller may not define a job of this task, or its reaction."""
    if task in OWN_TASKS and not call.is_admin():
        raise PermissionDenied(
            f"creating or changing a job of Timeball's own task {task!r} needs the role admin"
        )
    if on_end is not None:
        require_may_define(call, on_end.task)


def require_may_change(call: ScopedCall, job: Job | NewJob | None) -> None:
    """Do the same for a stored job, with its reaction and its steps."""
    if job is None or call.is_admin():
        return
    options = job.options or NO_OPTIONS
    # A worker goes by the payload. In a queue with too many tasks, the options do not name it.
    require_may_define(call, options.task or called_task(outline_of(job.payload)))
    if options.on_end is not None:
        require_may_define(call, options.on_end.options.task)
    if options.workflow is not None:
        for step in decode_steps(options.workflow.steps):
            require_may_change(call, step.job)
