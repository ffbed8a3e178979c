"""A real node in the simulator, with its own disk and clock, across restarts.

All of `Node` runs, except its sockets, the event loop monitor and the tuning
of the garbage collector. The network, disk, archive, clocks and randomness are injected, and HTTP
uses simulated streams.

A supervisor restarts a node that has halted, unless it was removed. If a node refuses to start
because its files are corrupted, the supervisor wipes its disk, as the runbook says.
"""

import asyncio
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

from msgspec.structs import replace

from support.sim.archive import SimArchive, SimLink
from support.sim.disk import FaultyDisk
from support.sim.http import ADMIN_KEY, Passing, Web
from support.sim.limits import Limits
from support.sim.loop import Process, SimLoop
from support.sim.net import Endpoint, Network
from timeball.client.messages.key_secrets import key_digest
from timeball.cluster.archive.links import Location
from timeball.cluster.config import Address, NodeSettings, Settings
from timeball.cluster.config import Process as ProcessSettings
from timeball.cluster.config.schema import Auth, Grant, SingleSignOn, StaticKey
from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.errors import Corrupted, DiskFull, Removed
from timeball.cluster.raft.observer import Observer
from timeball.cluster.runtime.resources import UNLIMITED
from timeball.cluster.server import group
from timeball.cluster.server.node import DISPATCH, Node
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL

EPOCH_MS = 1_800_000_000_000
SUPERVISOR_S = 0.5
UNLOADED_STEP_S = 0.03
SIGN_ON = SingleSignOn(
    issuer="https://id.example.com",
    audience="timeball",
    keys_file=str(Path(__file__).with_name("signing_keys.json")),
    grants=(Grant("submit", groups=("on-call",)), Grant("operate", groups=("on-call",))),
)
"""Its key is the Ed25519 key whose private bytes are zeros."""


def settings_for(names: list[str], limits: Limits, needs_keys: bool = False) -> Settings:
    """One cluster's configuration; hosts are named like the nodes."""
    admin = StaticKey("admin", "admin", key_digest(ADMIN_KEY).hex())
    return Settings(
        path=Path("/simulated/timeball.toml"),
        name="simulated",
        secret=b"simulated secret",
        nodes=tuple(NodeSettings(n, Address(n, 7101), Address(n, 7201)) for n in names),
        queues=None,
        limits=limits.of_state(),
        archive=limits.of_archive(),
        process=ProcessSettings(),
        auth=Auth(keys=(admin,), sso=SIGN_ON) if needs_keys else None,
    )


class InOrder(dict):
    """A set in insertion order. A real set iterates in an order that depends on addresses."""

    def add(self, item: Any) -> None:
        self.setdefault(item)

    def remove(self, item: Any) -> None:
        del self[item]

    def discard(self, item: Any) -> None:
        self.pop(item, None)


class SimNode(Node):
    """A node that serves simulated streams."""

    def __init__(self, settings: Settings, name: str, place: Place, **parts: Any) -> None:
        with mock.patch.object(group, "StateMachine", return_value=StateMachine(place.level)):
            super().__init__(settings, name, **parts)
        passing = Passing(place.web, name, place.process)
        self.forwarder._send, self.forwarder._ask = passing, passing.ask
        self.forwarder._claims, self.forwarder._cleanups = InOrder(), InOrder()

    async def start(self) -> None:
        await self.group.start()
        if self.group.state.max_budget:
            self._load_slowly()
        self._checking = asyncio.create_task(self.check_health())

    def _load_slowly(self) -> None:
        """Loading takes no simulated time, so no fault or request would meet an unloaded node."""
        follower = self.group.consensus._engine._follower
        yield_to_loop = follower._yield_to_loop

        async def slowly() -> None:
            if self.group.state.is_unloaded:
                await asyncio.sleep(UNLOADED_STEP_S)
            await yield_to_loop()

        follower._yield_to_loop = slowly


class Place:
    """The host of one node, across restarts."""

    def __init__(
        self,
        loop: SimLoop,
        network: Network,
        web: Web,
        name: str,
        settings: Settings,
        raft: RaftSettings,
        rng: random.Random,
        witnesses: Callable[[Place], list[Observer]],
        log: Callable[..., None],
        violated: Callable[[str], None],
    ) -> None:
        self.name = name
        self.web = web
        self.disk = FaultyDisk(loop, random.Random(rng.random()))
        self.archive = SimArchive()
        self.archive_buffer_bytes: int | None = None
        """None if its nodes have no archive."""
        self.election_timeouts_ms: tuple[int, ...] = ()
        """Each of its nodes draws one, if there are any."""
        self.dispatch = DISPATCH
        self.unloads = False
        """Whether its nodes give up their state before they load a snapshot."""
        self.process: Process
        self.node: SimNode | None = None
        self.up = False
        """Whether a process is running here, even if it is still starting."""
        self.lives = 0
        self.skew_ms = 0
        """How far this place's wall clock is ahead of the true time."""
        self.jump_ms = 0
        """What a `clock_jump` adds to that."""
        self.level = SUPPORTED_LEVEL
        """The highest feature level that its next process supports."""
        self.wanted = False
        """Whether it should be up."""
        self.in_service = True
        """False for a spare machine, which nothing starts."""
        self.removed = False
        """Whether its node has stopped because it was removed."""
        self.settings = settings
        """The configuration file, which its next process reads."""
        self._loop = loop
        self._network = network
        self._raft = raft
        self._rng = rng
        self._witnesses = witnesses
        self._log = log
        self._violated = violated
        self._endpoint: Endpoint

    def wall_clock_ms(self) -> int:
        return EPOCH_MS + int(self._loop.time() * 1000) + self.skew_ms + self.jump_ms

    def start(self) -> None:
        """Start the node's process."""
        self.wanted = True
        if self.up or not self.in_service:
            return
        self.up = True
        self.lives += 1
        self.disk.has_failed = self.disk.is_faulty
        self.removed = False
        self.process = process = Process(self._loop, f"{self.name}/{self.lives}")
        self._endpoint = Endpoint(self._network, self.name, process, self.settings.members())
        process.call_at(self._loop.time(), self._begin, process, self.settings)

    def _begin(self, process: Process, settings: Settings) -> None:
        if self.election_timeouts_ms:
            timeout_ms = self._rng.choice(self.election_timeouts_ms)
            own = replace(settings.process, election_timeout_ms=timeout_ms)
            settings = replace(settings, process=own)
        link, buffer_bytes = (
            SimLink(self.archive, self.disk, self._violated),
            self.archive_buffer_bytes,
        )
        node = SimNode(
            settings,
            self.name,
            self,
            wall_clock_ms=self.wall_clock_ms,
            clock=self._loop.time,
            rng=random.Random(self._rng.random()),
            network=self._endpoint,
            disk=self.disk,
            raft=self._raft,
            dispatch=self.dispatch,
            archive=None if buffer_bytes is None else Location(link),
            memory=UNLIMITED._replace(archive_feed=buffer_bytes or UNLIMITED.archive_feed),
        )
        node.group.state.max_budget = int(self.unloads)
        for observer in (*self._witnesses(self), _Supervisor(self, process)):
            node.group.consensus.add_observer(observer)
        self.node = node
        self._loop.create_task(self._start(node, process))

    async def _start(self, node: SimNode, process: Process) -> None:
        try:
            await node.start()
        except Corrupted as damage:
            self._log("damaged", self.name, str(damage.reason))
            if not self.disk.rotten:
                self._violated(f"damaged: {self.name}: {damage}")
            self._loop.call_at_for(None, self._loop.time(), self._end_damaged, process)
            return
        except (OSError, DiskFull, Removed) as error:
            self.removed |= isinstance(error, Removed)
            self._log("cannot start", self.name, type(error).__name__)
            self._loop.call_at_for(None, self._loop.time(), self._end, process)
            return
        self.web.listen(self.name, process, node.http, node.me.http.port)
        self._log("up", self.name, self.lives, node.group.consensus.applied_index)

    def halted(self, process: Process, reason: str) -> None:
        self._log("halted", self.name, reason)
        if not (self.node.group.removed or self.disk.has_failed or self.disk.rotten):
            self._violated(f"halt: {self.name}: {reason}")
        self._loop.call_at_for(None, self._loop.time(), self._end, process)

    def _end(self, process: Process) -> None:
        """Restart a process that has exited by itself."""
        if process is self.process and process.alive:
            self.kill()
            self.wanted = not self.removed
            again = self._loop.time() + SUPERVISOR_S
            self._loop.call_at_for(None, again, self._start_again)

    def _end_damaged(self, process: Process) -> None:
        """Wipe the disk of a node that found corruption, and restart it."""
        if process is self.process and process.alive:
            self._end(process)
            self.wipe()

    def wipe(self, *, in_use: bool = True) -> None:
        """Erase the disk with the archive. `in_use` says that the host may be a member."""
        self.disk.wipe()
        self.archive.wipe(in_use=in_use)

    def _start_again(self) -> None:
        if self.wanted:
            self.start()

    def kill(self, *, power: bool = False) -> None:
        """Like SIGKILL. With `power`, the host dies too, and unsynced data is lost."""
        self.wanted = False
        if self.up:
            self.up = False
            self.process.kill()
            self.process.keep(self.node)
            self.node = None
            self._endpoint.die(vanished=power)
            self.web.die(self.name, vanished=power)
            self.disk.interrupt()
            self.archive.drop_buffer()
        if power:
            self.disk.crash(self._rng)

    @property
    def joined(self) -> SimNode | None:
        """The node, once it has loaded its files and takes part."""
        node = self.node
        return None if node is None or node.group.consensus._engine is None else node

    @property
    def leads(self) -> bool:
        return self.joined is not None and self.joined.group.serving


class _Supervisor(Observer):
    def __init__(self, place: Place, process: Process) -> None:
        self._place = place
        self._process = process

    def on_applied(self, index: int, *_: object) -> None:
        self._place.archive.applied(index)

    def on_halt(self, reason: str) -> None:
        self._place.halted(self._process, reason)
