"""Deploys random releases to real workers of a virtual cluster, and compares with the model.

Time passes in *rounds* of 90 s. Fleets start and stop when a round begins, a hold ends about 30 s
into a round, and the schedules come due after 70 s. So no result depends on a few seconds.
"""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from random import Random

from support.schedule_life.deploy_model import MODULES, Code, Fleet, Region
from timeball import App, Cron, Every, current_execution
from timeball.client.cli.declarations import Deploy, changes_of
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.discovery import Discovered
from timeball.client.worker.hosting.hosted_worker import HostedWorker

START = datetime(2030, 1, 1, tzinfo=UTC)
ROUND_S = 90
DUE_S = 70
ALL_MODULES = frozenset(MODULES.values())
OWN_MODULES = "two services, whose tasks have equal names"
OWN_TASKS = "two services, whose modules have equal names"
LAYOUTS = (
    "one region",
    "one region",
    "an App for each region",
    "one App for both regions",
    OWN_MODULES,
    OWN_TASKS,
)


def every_round(catch_up):
    start = START + timedelta(seconds=DUE_S)
    return Every(timedelta(seconds=ROUND_S), start=start, overlap="buffer_all", catch_up=catch_up)


class Story:
    def __init__(self, cluster, seed):
        self.cluster = cluster
        self.api = cluster.client()
        self.rng = Random(seed)
        self.layout = LAYOUTS[seed % len(LAYOUTS)]
        names = ["eu"] if self.layout == "one region" else ["eu", "us"]
        self.catch_up = {task: self.rng.choice(["all", "all", "one", "none"]) for task in MODULES}
        self.regions = {name: Region(self.catch_up) for name in names}
        self.current = {name: {} for name in names}
        """Each region's latest release."""
        self.releases = [{}]
        self.now_s = 0
        self.workers = {}
        self.ran = []
        self.log = []

    def _module(self, region, module):
        return f"{region}_{module}" if self.layout == OWN_MODULES else module

    def _task(self, region, task):
        return f"{region}_{task}" if self.layout == OWN_TASKS else task

    def _tasks(self, region, release, modules):
        """Import a release's modules."""
        has_own_app = self.layout == "an App for each region"
        app = App("shop", queue=f"{region}-c" if has_own_app else "default")

        def define(name, module, queue, **options):
            async def function(card: int = 0):
                due = current_execution().scheduled_at
                assert due <= self.cluster.now, "a run has started early"
                self.ran.append((region, name, (due - START).total_seconds(), card))

            function.__module__ = self._module(region, module)
            options |= {"name": self._task(region, name), "queue": f"{region}-{queue}"}
            return app.task(**options)(function)

        for module in sorted(modules):
            define(f"{module}.mail", module, "c")
            # The schedules that both have show that these are regions of one App.
            for queue in "ab" if self.layout == "one App for both regions" else "":
                define(f"{module}.{queue}", module, queue, schedule=Cron("@yearly"))
        for name, code in release.items():
            if MODULES[name] not in modules:
                continue
            times = every_round(self.catch_up[name])
            if name == "bill" and code.is_scheduled:
                task = define(name, MODULES[name], code.queue)
                scope = {"__name__": task.__module__, "task": task, "times": times}
                exec(f"task.declare_schedule({task.name!r}, times, {code.card})", scope)
            else:
                options = {"schedule": times} if code.is_scheduled else {}
                define(name, MODULES[name], code.queue, **options)
        return list(app.tasks.values())

    async def start(self, region, release, *, is_partial=False, reloads=False):
        modules = ALL_MODULES
        if is_partial and self.rng.random() < 0.5:
            modules = frozenset([self.rng.choice(sorted(ALL_MODULES))])
        tasks = self._tasks(region, release, modules)
        queues = sorted({task.queue[-1] for task in tasks})
        if is_partial and modules == ALL_MODULES:
            queues = [self.rng.choice(queues)]
        fleet = Fleet(release, modules, frozenset(queues))
        self.log.append(f"{self.now_s}: {region} starts {fleet}, {reloads=}")
        # Empty claims would take most of a story's time.
        worker = HostedWorker(self.api, wait_ms=60_000, lease_ms=120_000).among(tasks)
        worker.serve_tasks([task for task in tasks if task.queue[-1] in queues])
        worker.declarer.modules = [self._module(region, each) for each in sorted(modules)]
        worker.declarer.force = reloads
        self.workers[fleet] = await worker.__aenter__()
        await worker.declarer.wait_until_settled()
        self.regions[region].fleets.append(fleet)
        self.regions[region].settle(self.now_s, fleet if reloads else None)
        return fleet

    async def stop(self, region, fleets):
        model = self.regions[region]
        for fleet in list(fleets):
            self.log.append(f"{self.now_s}: {region} stops {fleet}")
            await self.workers.pop(fleet).__aexit__(None, None, None)
            model.fleets.remove(fleet)
        model.settle(self.now_s)

    async def wait(self, rounds):
        for _ in range(rounds):
            for model in self.regions.values():
                model.settle(self.now_s + 40)
                model.tick(self.now_s + DUE_S)
                model.settle(self.now_s + ROUND_S)
            self.now_s += ROUND_S
            # Unlike `advance`, a sleep lets the workers repeat their requests as they really do.
            await asyncio.sleep(self.now_s - (self.cluster.now - START).total_seconds())
            await self._compare()

    async def _compare(self):
        runs = {(region, task, at_s): card for region, task, at_s, card in self.ran}
        assert len(runs) == len(self.ran), "a time has run twice"
        views = [x async for x in self.api.schedules()]
        for name, model in self.regions.items():
            tasks = {self._task(name, task): task for task in MODULES}
            assert {key[1:] for key in runs if key[0] == name} == set(model.ran)
            for key, card in model.ran.items():
                assert card in (None, runs[name, *key]), f"{key} had other arguments"
            found = [
                (tasks[x.job.task], x.job.queue[-1], x.state, bool(x.job.timetable.paused))
                for x in views
                if x.job.queue.startswith(name) and x.job.task in tasks
            ]
            assert sorted(found) == sorted(
                (
                    task,
                    x.code.queue,
                    "paused" if x.is_stopped or x.is_paused else "active",
                    x.is_paused,
                )
                for task, x in model.schedules.items()
            )

    def _next_release(self):
        rng = self.rng
        if len(self.releases) > 2 and rng.random() < 0.35:
            return rng.choice(self.releases[-3:-1])  # a rollback
        release = dict(self.releases[-1])
        for task in rng.sample(sorted(MODULES), 2):
            code = release.pop(task, None)
            if code is None:
                release[task] = Code(rng.choice("ab"))
                continue
            card = len(self.releases) if task == "bill" else 0
            moved = replace(code, queue="b" if code.queue == "a" else "a")
            toggled = replace(code, is_scheduled=not code.is_scheduled)
            if new := rng.choice([None, moved, moved, toggled, replace(code, card=card)]):
                release[task] = new
        self.releases.append(release)
        return release

    async def deploy(self, region):
        model = self.regions[region]
        release = self.current[region] = self._next_release()
        program = Discovered(self._tasks(region, release, ALL_MODULES))
        changes = await changes_of(Deploy(program), self.api)
        stopping = [x.name for x in changes if x.status == "undeclared" and "it stops" in x.detail]
        expected = {self._task(region, task) for task in model.would_stop(release)}
        assert {name.rpartition(".")[2] for name in stopping} == expected
        old = list(model.fleets)
        if self.rng.random() < 0.4:
            await self.stop(region, old)
            old = []
        await self.start(region, release, is_partial=self.rng.random() < 0.3)
        if old:
            await self.wait(self.rng.randint(1, 3))
            if self.rng.random() < 0.3:  # an old worker restarts
                await self.stop(region, old)
                await asyncio.sleep(3)  # long enough for the new one to notice, as in the model
                await self.start(region, old[0].release)
                old = model.fleets[-1:]
                await self.wait(1)
            await self.stop(region, old)
        await self.wait(2 if old else self.rng.randint(1, 2))

    def _with_flag(self, region):
        """Return the latest release, in which a feature flag turns one schedule on or off."""
        release = dict(self.current[region])
        if release:
            task = self.rng.choice(sorted(release))
            release[task] = replace(release[task], is_scheduled=not release[task].is_scheduled)
        return release

    async def _visit(self, region, release, *, reloads=False):
        """Run a fleet for a while, beside those that there are."""
        fleet = await self.start(region, release, reloads=reloads)
        await self.wait(self.rng.randint(1, 3))
        await self.stop(region, [fleet])
        await self.wait(2)

    async def feature_flag(self, region):
        """The worker stays until the next deploy."""
        await self.start(region, self._with_flag(region), reloads=self.rng.random() < 0.5)
        await self.wait(self.rng.randint(1, 3))

    async def canary(self, region):
        await self._visit(region, self._next_release())

    async def developers_worker(self, region):
        """Its branch lacks some tasks."""
        release = {k: code for k, code in self.current[region].items() if self.rng.random() < 0.5}
        await self._visit(region, release, reloads=self.rng.random() < 0.7)

    async def scale_to_zero(self, region):
        await self.stop(region, self.regions[region].fleets)
        await self.wait(self.rng.randint(1, 3))

    async def pause_or_resume(self, region):
        if schedules := self.regions[region].schedules:
            task = self.rng.choice(sorted(schedules))
            schedule = schedules[task]
            name = f"{region}-{schedule.code.queue}.{self._task(region, task)}"
            job = await self.api.job_by_name(name)
            schedule.switch_pause()
            self.log.append(f"{self.now_s}: {region} sets the pause of {task}: {schedule}")
            await (self.api.pause_job if schedule.is_paused else self.api.resume_job)(job.job_id)

    async def play(self):
        for region in self.regions:
            await self.start(region, {})
        if self.layout == "one App for both regions":
            await self.wait(8)  # longer than a deploy
        weights = {
            self.deploy: 6,
            self.scale_to_zero: 2,
            self.pause_or_resume: 1,
            self.feature_flag: 1,
            self.canary: 1,
            self.developers_worker: 1,
        }
        for _ in range(9):
            [step] = self.rng.choices(list(weights), list(weights.values()))
            await step(self.rng.choice(sorted(self.regions)))


async def play(seed):
    """Raise AssertionError, with the story so far, if the cluster differs from the model."""
    async with VirtualCluster(start=START) as cluster:
        story = Story(cluster, seed)
        try:
            await story.play()
        except AssertionError as error:
            error.add_note("\n".join([story.layout, *story.log]))
            raise
        finally:
            for worker in story.workers.values():
                await worker.__aexit__(None, None, None)
