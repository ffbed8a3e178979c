"""Whole nodes under virtual time, with simulated journals and real archive files."""

import asyncio
import random
import shutil
from pathlib import Path

from support.clock_nodes import Nodes, open_unless_keyed
from support.raft_harness import Endpoint
from timeball.cluster.archive.links import InlineLink, Location
from timeball.cluster.archive.queries import END_MS, Filter, StatisticsQuery
from timeball.cluster.config import parse_settings
from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.server.node import Node
from timeball.cluster.state.schema.definitions import Every, Timetable
from timeball.cluster.state.schema.operations import (
    Claim,
    ConfigureQueue,
    CreateJobs,
    Fail,
    Failure,
    NewJob,
    Succeed,
    Success,
    TriggerJob,
)
from timeball.cluster.state.schema.settings import QueueChange

DAY_MS = 86_400_000


class GatedLink(InlineLink):
    """Changes wait while `gate` is closed, as on a disk that hangs.

    The replies to the next reads arrive late, by the times in `reply_delays_s`.
    """

    def __init__(self):
        super().__init__()
        self.gate = asyncio.Event()
        self.gate.set()
        self.reply_delays_s = []

    async def read(self, command):
        reply = await super().read(command)
        if self.reply_delays_s:
            await asyncio.sleep(self.reply_delays_s.pop(0))
        return reply

    async def change(self, command):
        await self.gate.wait()
        return await super().change(command)


class ArchiveNodes(Nodes):
    """`settings` and `limits` are lines of `[archive]` and of `[limits]`."""

    def __init__(self, directory, names="a", settings="", limits="keep_finished = 5", process=""):
        super().__init__(names)
        self.directory = directory
        self.archive_settings = dict.fromkeys(names, settings)
        self._config += f"[limits]\n{limits}\n[process]\n{process}\n"
        self.links = {}
        self._random = random.Random(5)

    async def __aenter__(self):
        return await self.start()

    async def __aexit__(self, *_):
        for name in list(self.nodes):
            self.kill(name)

    async def start(self, *names):
        for name in names or self.members:
            member = self.members[name]
            member.endpoint = Endpoint(self.wire, name)
            self.links[name] = link = GatedLink()
            config = f"{open_unless_keyed(self._config)}[archive]\n{self.archive_settings[name]}"
            node = self.nodes[name] = Node(
                parse_settings(config, Path("/data/timeball.toml")),
                name,
                wall_clock_ms=lambda name=name: self.true_ms() + self.skews[name],
                clock=self.loop.time,
                rng=random.Random(self.rng.random()),
                network=member.endpoint,
                disk=member.disk,
                raft=RaftSettings(trailing_entries=1, segment_bytes=4096, journal_step_bytes=1024),
                archive=Location(link, self.directory / name),
            )
            if name in self.levels:
                node.group.consensus._level = node.group.state.supported_level = self.levels[name]
            member.consensus, member.machine = node.group.consensus, node.group.state
            await node.group.start()
            member.up = True
            if node.group.archive is not None:
                await node.group.archive.try_to_catch_up()
        return self

    def kill(self, name, power_lost=False):
        """What the archive has not written is lost."""
        if archive := self.nodes[name].group.archive:
            for task in (*archive._tasks, archive._filling):
                if task is not None:
                    task.cancel()
            archive._peers.close()
        self.links[name].engine.close()
        super().kill(name, power_lost)

    async def restart(self, name="a"):
        self.kill(name)
        await self.start(name)
        await self.serving()

    def wipe(self, name):
        self.kill(name)
        self.members[name].disk.wipe()
        shutil.rmtree(self.directory / name)

    async def compact(self):
        """Make the running nodes drop their logs, so that an absent one needs a snapshot."""
        for _ in range(3):
            await self.create(delay_ms=10**10)
            await self.settled()
            for name in self.nodes:
                await self.snapshot(name)

    async def pass_ms(self, ms):
        """Let a long time pass for a single node, without ticking through it."""
        (name,) = self.members
        self.skews[name] += ms
        await self.create(delay_ms=10**12)
        await self.restart(name)

    def file(self, name="a"):
        return self.directory / name / "archive.db"

    def archive(self, name="a"):
        return self.nodes[name].group.services.archive

    async def complete(self):
        """Wait until every running archive has all that it can get."""
        await self.settled()
        archives = [node.group.archive for node in self.nodes.values() if node.group.archive]
        await self.wait(lambda: all(one.status().state == "complete" for one in archives))

    # Work.

    async def apply(self, operation):
        return await (await self.serving()).group.commit.propose(operation)

    async def submit(self, count=1, queue="q", noise=0, **fields):
        jobs = [NewJob(queue, self._random.randbytes(noise), **fields) for _ in range(count)]
        return [(one.job, one.nominal_ms) for one in (await self.apply(CreateJobs("", jobs))).jobs]

    async def finish(self, holds, error=None, worker="w", final=True):
        tokens = await self.apply(Claim(worker, "", 10_000, holds))
        assert all(tokens)
        held = [(*hold, token) for hold, token in zip(holds, tokens, strict=True)]
        if error is None:
            await self.apply(Succeed([Success(*one, b"\x01") for one in held]))
        else:
            await self.apply(Fail([Failure(*one, error, "it broke", 0, final) for one in held]))
        return holds

    async def run(self, count=1, error=None, worker="w", **job):
        """Run jobs to their end, and return them in the order in which they finished."""
        holds = []
        for start in range(0, count, 500):
            batch = await self.submit(min(500, count - start), **job)
            holds += await self.finish(batch, error, worker)
        return holds

    async def recurring(self, queue="nightly"):
        """Create a recurring job that runs only when triggered."""
        first_ms = self.true_ms() + 10**12
        timetable = Timetable((Every(DAY_MS, first_ms),))
        ((job, _),) = await self.submit(queue=queue, first_ms=first_ms, timetable=timetable)
        return job

    async def trigger(self, job, error=None):
        await asyncio.sleep(0.002)
        created = await self.apply(TriggerJob(job, ""))
        return (await self.finish([(job, created.nominal_ms)], error))[0]

    async def configure(self, queue, **limits):
        await self.apply(ConfigureQueue(queue, -1, QueueChange(**limits)))

    # Reading.

    async def found(self, name="a", page=1_000, **wanted):
        """Return every match, oldest first."""
        holds, after = [], None
        while True:
            items, after, *_ = await self.archive(name).search(Filter(**wanted), after, page)
            holds += [(one.execution.job.id, one.execution.nominal_ms) for one in items]
            if after is None:
                return holds[::-1]

    async def total(self, name="a", **query):
        """Return the statistics of the last years, and of the next, as one bucket."""
        now_ms = min(self.true_ms() + self.skews[name], END_MS)
        span = {"from_ms": now_ms - 1_000 * DAY_MS, "before_ms": now_ms + 500 * DAY_MS}
        query = StatisticsQuery(**span, step_ms=DAY_MS, **query)
        return (await self.archive(name).statistics(query)).series[0].total
