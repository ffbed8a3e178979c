"""Keeps a job's context variables from the threads that it starts, if Python would copy them.

Python does that with `-X thread_inherit_context`, the default of free-threaded builds. But a thread
may outlast its job, or serve many. It would then enqueue for the first job's tenant, and stop at
that job's cancellation. So threads find their job in the same way in every build; see `threads`.
"""

from contextvars import Context, copy_context

PREFIX = "timeball"
"""Starts the name of each of Timeball's context variables."""


def context_to_inherit(*, is_of_pool: bool) -> Context:
    """Return what a new thread may copy: the application's variables, unless it is a pool's."""
    context = Context()
    if not is_of_pool:
        for variable, value in copy_context().items():
            if not variable.name.startswith(PREFIX):
                context.run(variable.set, value)
    return context
