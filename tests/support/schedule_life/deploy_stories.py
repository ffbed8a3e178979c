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
EVERY_ROUND = Every(
    timedelta(seconds=ROUND_S), start=START + timedelta(seconds=DUE_S), overlap="buffer_all"
)
ALL_MODULES = frozenset(MODULES.values())
LAYOUTS = ("one region", "one region", "an App for each region", "one App for both regions")


class Story:
    def __init__(self, cluster, seed):
        self.cluster = cluster
        self.api = cluster.client()
        self.rng = Random(seed)
        self.layout = LAYOUTS[seed % len(LAYOUTS)]
        names = ["eu"] if self.layout == "one region" else ["eu", "us"]
        self.regions = {name: Region() for name in names}
        self.releases = [{}]
        self.now_s = 0
        self.workers = {}
        self.ran = []
        self.log = []

    def _tasks(self, region, release, modules):
        """Import a release's modules."""
        has_own_app = self.layout == "an App for each region"
        app = App("shop", queue=f"{region}-c" if has_own_app else "default")

        def define(name, module, queue, **options):
            async def function(card: int = 0):
                due = current_execution().scheduled_at
                assert due <= self.cluster.now, "a run has started early"
                self.ran.append((region, name, (due - START).total_seconds(), card))

            function.__module__ = module
            return app.task(name=name, queue=f"{region}-{queue}", **options)(function)

        for module in sorted(modules):
            define(f"{module}.mail", module, "c")
            # The schedules that both have show that these are regions of one App.
            for queue in "ab" if self.layout == "one App for both regions" else "":
                define(f"{module}.{queue}", module, queue, schedule=Cron("@yearly"))
        for name, code in release.items():
            if MODULES[name] not in modules:
                continue
            if name == "bill" and code.is_scheduled:
                task = define(name, MODULES[name], code.queue)
                scope = {"__name__": MODULES[name], "task": task, "times": EVERY_ROUND}
                exec(f"task.declare_schedule('bill', times, {code.card})", scope)
            else:
                options = {"schedule": EVERY_ROUND} if code.is_scheduled else {}
                define(name, MODULES[name], code.queue, **options)
        return list(app.tasks.values())

    async def start(self, region, release, *, is_partial=False):
        modules = ALL_MODULES
        if is_partial and self.rng.random() < 0.5:
            modules = frozenset([self.rng.choice(sorted(ALL_MODULES))])
        tasks = self._tasks(region, release, modules)
        queues = sorted({task.queue[-1] for task in tasks})
        if is_partial and modules == ALL_MODULES:
            queues = [self.rng.choice(queues)]
        fleet = Fleet(release, modules, frozenset(queues))
        self.log.append(f"{self.now_s}: {region} starts {fleet}")
        worker = HostedWorker(self.api).among(tasks)
        worker.serve_tasks([task for task in tasks if task.queue[-1] in queues])
        worker.declarer.modules = sorted(modules)
        self.workers[fleet] = await worker.__aenter__()
        await worker.declarer.wait_until_settled()
        self.regions[region].fleets.append(fleet)
        self.regions[region].settle(self.now_s)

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
        views = [x async for x in self.api.schedules() if x.job.task in MODULES]
        for name, model in self.regions.items():
            assert {key[1:] for key in runs if key[0] == name} == set(model.ran)
            for key, card in model.ran.items():
                assert card in (None, runs[name, *key]), f"{key} had other arguments"
            found = [
                (x.job.task, x.job.queue[-1], x.state, bool(x.job.timetable.paused))
                for x in views
                if x.job.queue.startswith(name)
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
        release = self._next_release()
        program = Discovered(self._tasks(region, release, ALL_MODULES))
        changes = await changes_of(Deploy(program), self.api)
        stopping = [x.name for x in changes if x.status == "undeclared" and "it stops" in x.detail]
        assert {name.rpartition(".")[2] for name in stopping} == model.would_stop(release)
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

    async def scale_to_zero(self, region):
        await self.stop(region, self.regions[region].fleets)
        await self.wait(self.rng.randint(1, 3))

    async def pause_or_resume(self, region):
        if schedules := self.regions[region].schedules:
            task = self.rng.choice(sorted(schedules))
            schedule = schedules[task]
            job = await self.api.job_by_name(f"{region}-{schedule.code.queue}.{task}")
            schedule.is_paused = not schedule.is_paused
            self.log.append(f"{self.now_s}: {region} sets the pause of {task}: {schedule}")
            await (self.api.pause_job if schedule.is_paused else self.api.resume_job)(job.job_id)

    async def play(self):
        for region in self.regions:
            await self.start(region, {})
        if self.layout == "one App for both regions":
            await self.wait(8)  # longer than a deploy
        for _ in range(7):
            steps = [self.deploy, self.scale_to_zero, self.pause_or_resume]
            [step] = self.rng.choices(steps, [5, 1, 1])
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
