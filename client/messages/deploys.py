"""The request that checks a program's declarations before a deploy."""

from timeball.client.messages.base import Request
from timeball.client.messages.queues import QueueDeclarations
from timeball.client.messages.schedule_list import ScheduleDeclaration
from timeball.client.messages.tasks import TaskDeclarations


class DeclarationsCheck(Request, frozen=True, kw_only=True):
    """A request to find out what these declarations would do, without changing anything."""

    schedules: ScheduleDeclaration | None = None
    queues: QueueDeclarations | None = None
    tasks: TaskDeclarations | None = None
