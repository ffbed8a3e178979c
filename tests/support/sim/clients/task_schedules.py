"""A task with a schedule for each user, whose versions differ in queue, name and options.

The client deploys versions at random, while code of any version puts, pauses and resumes the
schedules. Once the faults have ended, each user must have one schedule, as the last version
declares it except for what its puts gave, and each time that fired must have been run.

Two schedules of another task are put again and again. `max_runs` ends one, which must stay ended.
The runs of the other delete it.
"""

import asyncio
import contextlib
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from support.sim.clients.base import FOLLOWED_QUEUES, Environment
from support.sim.clients.real_client import TEMPORARY, real_client
from support.sim.loop import Process
from timeball.client import App, Conflict, Every, NotFound, Retry, messages
from timeball.client.tasks import schedule_lookups, schedules
from timeball.client.tasks.declarations import own_queues, task_declarations
from timeball.client.tasks.schedule_handles import TaskSchedule

USERS = ("ann", "bob@example.com", "cy")
OWN_PRIORITY = 9
"""The puts of the first user give it."""
END_S = 40
VERSIONS: tuple[dict[str, Any], ...] = (
    {"name": "remind", "queue": FOLLOWED_QUEUES[0], "priority": 1},
    {"name": "remind", "queue": FOLLOWED_QUEUES[1], "priority": 2, "concurrency_key": "k"},
    {"name": "nudge", "queue": FOLLOWED_QUEUES[1], "priority": 3, "aliases": ["remind"]},
)


def _task(options: dict[str, Any]) -> Any:
    async def remind(user: str) -> None: ...

    retry = Retry(max_attempts=100 + options["priority"], backoff="fixed", initial_ms=300)
    return App("reminders").task(retry=retry, **options)(remind)


class ScheduleUsers:
    """The web processes, deploys and workers of that task."""

    name = "schedule-users"

    def __init__(self, around: Environment, seed: int, urls: Sequence[str]) -> None:
        self._around, self._rng = around, random.Random(f"{seed}/{self.name}")
        self.ended = asyncio.Event()
        self._process = process = Process(around.loop, self.name)
        self._client = real_client(around, urls, self.name, process, self._rng, timeout_ms=3_000)
        self._tasks = [_task(options) for options in VERSIONS]
        self._greet = _task({"name": "greet", "queue": FOLLOWED_QUEUES[0], "priority": 4})
        self._is_declared = False
        self._welcome_ids: set[str] = set()
        self._timetables = {
            user: Every(
                interval_ms=1_500, catch_up="all", overlap=self._rng.choice(["allow", "buffer_one"])
            )
            for user in USERS
        }
        self._ran: defaultdict[str, set[str]] = defaultdict(set)
        self._workers: list[asyncio.Task[None]] = []
        process.start(self._run())

    async def _run(self) -> None:
        around, rng = self._around, self._rng
        self._workers = [asyncio.create_task(self._work(queue)) for queue in FOLLOWED_QUEUES]
        jobs = await self._create()
        while jobs and around.true_ms() < around.ends_ms:
            action = rng.choice([self._deploy, self._deploy, self._put, self._operate, self._end])
            with contextlib.suppress(*TEMPORARY):
                task = rng.choice(self._tasks)
                if action == self._put and task.aliases and not self._is_declared:
                    task = self._tasks[1]  # old code learns of a rename only from a declaration
                await action(task, rng.choice(USERS))
            await asyncio.sleep(rng.expovariate(1))
        if jobs:
            await self._finish(jobs)
        for worker in self._workers:
            worker.cancel()
        self.ended.set()

    async def _create(self) -> dict[str, str]:
        """Return each user's job. A cluster that stays full or old gets none."""
        task, jobs = self._tasks[0], dict[str, str]()
        while len(jobs) < len(USERS) and self._around.true_ms() < self._around.ends_ms:
            with contextlib.suppress(*TEMPORARY):
                user = USERS[len(jobs)]
                jobs[user] = (await self._put(task, user)).job_id
            await asyncio.sleep(0.2)
        if len(jobs) < len(USERS):
            await self._delete_all(task)
            return {}
        return jobs

    async def _deploy(self, task: Any, _: str = "") -> bool:
        declared = tuple(task_declarations([task]))
        request = messages.TaskDeclarations(declared, force=True, own_queues=own_queues([task]))
        results = await self._client._declare_tasks(request)  # one request, with one deadline
        is_accepted = all(each.status != "refused" for each in results)
        self._is_declared |= is_accepted
        return is_accepted

    async def _put(self, task: Any, user: str) -> messages.JobChanged:
        task = task.with_options(priority=OWN_PRIORITY) if user == USERS[0] else task
        job = schedules._job(task, self._timetables[user], (user,), {})
        return await schedules._put(self._client, task, user, job)

    async def _end(self, *_: object) -> None:
        for name, runs in (("welcome", 1), ("farewell", None)):
            job = schedules._job(self._greet, Every(interval_ms=400, max_runs=runs), (name,), {})
            put = await schedules._put(self._client, self._greet, name, job)
            if runs:
                self._welcome_ids.add(put.job_id)
        if len(self._welcome_ids) > 1 and not self._around.limits.max_state_bytes:
            self._around.violated(f"task schedules: repeats have created {self._welcome_ids}")

    async def _operate(self, task: Any, user: str) -> None:
        schedule = await schedule_lookups.get(TaskSchedule, self._client, task, user)
        if schedule is None:
            self._around.violated(f"task schedules: {task} does not find that of {user}")
        else:
            await self._rng.choice([schedule.pause, schedule.resume, schedule.resume])()

    async def _work(self, queue: str) -> None:
        client = self._client
        while True:
            with contextlib.suppress(*TEMPORARY):
                claim = {"max_executions": 5, "wait_ms": 2_000, "lease_ms": 1_500}
                held = (await client.claim(worker=queue, queue=queue, **claim)).executions
                for run in held:
                    self._ran[run.job_id].add(run.execution_id)
                    if run.queue != queue:
                        self._around.violated(f"task schedules: {queue} got a run of {run.queue}")
                    if run.payload["args"]["user"] == "farewell":
                        with contextlib.suppress(NotFound):
                            await client.cancel(run.job_id, caller=run.execution_id)
                await asyncio.sleep(self._rng.choice([0, 0, 0.5]))
                if held:
                    await client.complete([messages.Success(x.execution_id, x.token) for x in held])
            await asyncio.sleep(0.05)

    async def _finish(self, jobs: dict[str, str]) -> None:
        while not self._around.honest:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        await asyncio.sleep(5)  # for the requests that faults have delayed
        task = self._rng.choice(self._tasks)
        has_room = await _persistently(partial(self._deploy, task))
        for job_id in jobs.values():
            await _persistently(partial(self._client.pause_job, job_id))
        for _ in range(END_S):
            await asyncio.sleep(1)
            if not (faults := await _persistently(partial(self._faults, task, jobs))):
                break
        if has_room and not self._around.limits.refuses:
            for fault in faults:
                self._around.violated(f"task schedules: {fault}")
        await self._delete_all(task, jobs)

    async def _faults(self, task: Any, jobs: dict[str, str]) -> list[str]:
        listed = await schedule_lookups.list_all(TaskSchedule, self._client, task)
        found = [(each.name, each.job_id) for each in listed]
        faults = [] if found == list(jobs.items()) else [f"{found} are listed, not {jobs}"]
        for user, job_id in jobs.items():
            job = await self._client.job(job_id, consistency="strong")
            options = task.options | ({"priority": OWN_PRIORITY} if user == USERS[0] else {})
            wanted = {"task": task.name, "concurrency_key": "", **options}
            faults += [f"{user}: wrong {x}" for x in wanted if getattr(job, x) != wanted[x]]
            if (count := len(self._ran[job_id])) != job.timetable.fired:
                faults.append(f"{user}: {count} of {job.timetable.fired} times have run")
        return faults

    async def _delete_all(self, task: Any, jobs: dict[str, str] | None = None) -> None:
        while not self._around.honest:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        for job_id in (jobs or {}).values():
            # An attempt may lose its response, and the cancelled job may leave memory at once.
            with contextlib.suppress(NotFound):
                await _persistently(partial(self._client.cancel, job_id))
        greetings = [(self._greet, name) for name in ("welcome", "farewell")]
        for owner, name in [*((task, user) for user in USERS), *greetings]:
            with contextlib.suppress(Conflict):
                await _persistently(partial(schedules._delete, self._client, owner, name))
        await asyncio.sleep(2)


async def _persistently(call: Callable[[], Awaitable[Any]]) -> Any:
    """Return None if the cluster refuses the call for a long time."""
    for _ in range(20):
        with contextlib.suppress(*TEMPORARY):
            return await call()
        await asyncio.sleep(0.5)
    return None
