"""The `@task` decorator: typed Python functions whose calls run as jobs.

    @task(queue="mail", retry=Retry(max_attempts=3))
    async def send(to: str, copies: int = 1) -> str: ...

    send.enqueue(to="ann")                          # creates a job, with the current client
    await send.submit(client, to="ann")             # creates a job, with this client
    await send("ann")                               # calls the function directly
    await Worker(client, tasks=[send]).run()        # runs the jobs

The job's payload is an `Envelope`, which programs in other languages can also create.
"""

from timeball.client.tasks.app import App
from timeball.client.tasks.arguments import InvalidArguments
from timeball.client.tasks.batch import BatchTask
from timeball.client.tasks.decorator import task
from timeball.client.tasks.definition import Task
from timeball.client.tasks.endings import Ending
from timeball.client.tasks.envelope import Envelope, envelope_of
from timeball.client.tasks.prepared import PreparedCall
from timeball.client.tasks.results import SyncTaskJob, TaskFailed, TaskJob
from timeball.client.tasks.routing import TaskRoute, UnknownTask
from timeball.client.tasks.running import Running
from timeball.client.tasks.schedule_handles import SyncTaskSchedule, TaskSchedule

__all__ = [
    "App",
    "BatchTask",
    "Ending",
    "Envelope",
    "InvalidArguments",
    "PreparedCall",
    "Running",
    "SyncTaskJob",
    "SyncTaskSchedule",
    "Task",
    "TaskFailed",
    "TaskJob",
    "TaskRoute",
    "TaskSchedule",
    "UnknownTask",
    "envelope_of",
    "task",
]
