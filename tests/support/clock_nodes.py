"""Whole nodes with wall clocks of their own, without their HTTP side, under virtual time."""

import asyncio
import random
from pathlib import Path

from support.raft_harness import Cluster, Endpoint
from timeball.cluster.config import parse_settings
from timeball.cluster.dispatch.claims.waiters import ClaimRequest
from timeball.cluster.raft.errors import NotLeader
from timeball.cluster.runtime.resources import UNLIMITED
from timeball.cluster.server.node import DISPATCH, Node
from timeball.cluster.state.schema.operations import CreateJobs, NewJob

EPOCH_MS = 1_764_480_000_000
HOUR_MS = 3_600_000
DECADE_MS = 3_650 * 24 * HOUR_MS


def open_unless_keyed(config):
    """Say in a configuration without API keys that its nodes, which have host names, need none."""
    return config if "[[auth.keys]]" in config else f"{config}\n[auth]\nenabled = false\n"


class Nodes(Cluster):
    """Each member has a wall clock that is `skews[name]` ahead of the true time."""

    def __init__(self, names="abc", seed=1, **skews):
        super().__init__(names, seed)
        self.skews = dict.fromkeys(names, 0) | skews
        self.levels = {}
        """The highest feature level of each member that runs an earlier release."""
        self.memory = {}
        """The `MemoryPlan` of each member that has one."""
        self.dispatch = DISPATCH
        self.nodes = {}
        self._config = "name = 'clocks'\nsecret = '0123456789abcdef'\n" + "".join(
            f"[[nodes]]\nname = '{name}'\nraft = 'h:{port}'\nhttp = 'h:{port + 10}'\n"
            for port, name in enumerate(names, 7101)
        )

    def true_ms(self):
        return EPOCH_MS + int(self.loop.time() * 1000)

    def true_us(self):
        return EPOCH_MS * 1_000 + int(self.loop.time() * 1_000_000)

    async def start(self, *names):
        for name in names or self.members:
            member = self.members[name]
            member.endpoint = Endpoint(self.wire, name)
            node = self.nodes[name] = Node(
                parse_settings(open_unless_keyed(self._config), Path("/data/timeball.toml")),
                name,
                wall_clock_ms=lambda name=name: self.true_ms() + self.skews[name],
                wall_clock_us=lambda name=name: self.true_us() + 1_000 * self.skews[name],
                clock=self.loop.time,
                rng=random.Random(self.rng.random()),
                network=member.endpoint,
                disk=member.disk,
                dispatch=self.dispatch,
                memory=self.memory.get(name, UNLIMITED),
            )
            if name in self.levels:
                node.group.consensus._level = node.group.state.supported_level = self.levels[name]
            member.consensus, member.machine = node.group.consensus, node.group.state
            await node.group.start()
            member.up = True
        return self

    def kill(self, name, power_lost=False):
        super().kill(name, power_lost)
        self.nodes.pop(name).group.on_leadership(None)

    async def serving(self):
        return await self.wait(
            lambda: next((n for n in self.nodes.values() if n.group.serving), None)
        )

    def others(self, node):
        return [name for name in self.members if name != node.me.name]

    async def create(self, **fields):
        """The execution of a new job, as the leader holds it."""
        for _ in range(500):
            leader = await self.serving()
            try:
                verdict = await leader.group.commit.propose(
                    CreateJobs("", [NewJob("q", b"", **fields)])
                )
            except NotLeader:
                await asyncio.sleep(0.01)
            else:
                job = leader.group.state.job(verdict.jobs[0].job)
                assert job is not None, verdict
                return job.executions
        raise AssertionError("no leader accepts a write")

    async def error_ms(self):
        """How far the log time of a new entry is from the true time."""
        return (await self.create()).job.created_ms - self.true_ms()

    def set_all(self, skew_ms):
        self.skews = dict.fromkeys(self.skews, skew_ms)


def claim(node, wait_ms):
    return node.group.dispatcher.claim(
        ClaimRequest(
            queue="q", worker="w", request_id="", max_executions=9, wait_ms=wait_ms, lease_ms=9_000
        )
    )
