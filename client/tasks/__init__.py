"""The `@task` decorator: typed Python functions whose calls run as jobs.

    @task(queue="mail", retry=Retry(max_attempts=3))
    async def send(to: str, copies: int = 1) -> str: ...

    send.enqueue(to="ann")                          # creates a job, with the current client
    await send.submit(client, to="ann")             # creates a job, with this client
    await send("ann")                               # calls the function directly
    await Worker(client, tasks=[send]).run()        # runs the jobs

The job's payload is an `Envelope`, which programs in other languages can also create.
"""

from timeball._allocator import gc_paused

with gc_paused():  # these are most of what an application imports
    from timeball.client.tasks.app import App as App
    from timeball.client.tasks.arguments import InvalidArguments as InvalidArguments
    from timeball.client.tasks.batch import BatchTask as BatchTask
    from timeball.client.tasks.decorator import task as task
    from timeball.client.tasks.definition import Task as Task
    from timeball.client.tasks.endings import Ending as Ending
    from timeball.client.tasks.envelope import Envelope as Envelope
    from timeball.client.tasks.envelope import envelope_of as envelope_of
    from timeball.client.tasks.prepared import PreparedCall as PreparedCall
    from timeball.client.tasks.results import SyncTaskJob as SyncTaskJob
    from timeball.client.tasks.results import TaskFailed as TaskFailed
    from timeball.client.tasks.results import TaskJob as TaskJob
    from timeball.client.tasks.routing import TaskRoute as TaskRoute
    from timeball.client.tasks.routing import UnknownTask as UnknownTask
    from timeball.client.tasks.running import Running as Running
    from timeball.client.tasks.schedule_handles import SyncTaskSchedule as SyncTaskSchedule
    from timeball.client.tasks.schedule_handles import TaskSchedule as TaskSchedule
