"""Runs the ordinary node in a directory: on a local socket, without peers, and with small sizes."""

import asyncio
import logging
import random
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from timeball._system import files, loops
from timeball._system.forks import Forked
from timeball.client.runtime.directory_layout import (
    DATA,
    LOG,
    SCHEME,
    SETTINGS,
    SOCKET,
    STOP_SOCKET,
)
from timeball.cluster.archive.interface import DIRECTORY
from timeball.cluster.archive.links import Location, ProcessLink
from timeball.cluster.backup.own_copies import UPGRADE_BACKUP
from timeball.cluster.config import ConfigError, Settings
from timeball.cluster.config.directory import directory_settings
from timeball.cluster.directory.lifetime import Lifetime
from timeball.cluster.directory.log_file import log_to_file
from timeball.cluster.directory.start_progress import StartProgress
from timeball.cluster.directory.takeover import HeldDisk, taking_over
from timeball.cluster.directory.upgrade_backup import back_up
from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.consensus import Consensus
from timeball.cluster.raft.errors import Corrupted, DiskFull, Halted, Misconfigured
from timeball.cluster.raft.members import Members
from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.raft.transport.interface import Receiver
from timeball.cluster.raft.transport.messages import Message
from timeball.cluster.runtime.advice import advise_for_directory, recovery_advice
from timeball.cluster.runtime.resources import MIB, MemoryPlan, configure_malloc, plan_memory
from timeball.cluster.runtime.timerfd import best_timers
from timeball.cluster.runtime.timers import Timers, wall_clock_ms, wall_clock_us
from timeball.cluster.server.group import RaftGroup
from timeball.cluster.server.node import Node

_log = logging.getLogger(__name__)

MEMORY_MIB = 4_096
"""The most that the node plans for by default. It also leaves half to the application."""
SMALL_MEMORY_MIB = 512
"""The default memory beyond this is only for a backlog."""
_UNPUBLISHED = f"{SOCKET}.new"
_START_POLL_S = 0.01


def serve(path: str, started: Callable[[], None], archive: Forked | None) -> str:
    """Serve the current directory, whose address has this path. Return why that failed, or ""."""
    try:
        log_to_file()
        settings = directory_settings(path)
        logging.root.setLevel(settings.process.log_level.upper())
        advise_for_directory(SCHEME + path, Path(path, SETTINGS), Path(path, LOG))
        configure_malloc()
        _require_room_if_new(settings, path)
        with taking_over(path) as disk:
            loops.run(_run(settings, path, disk, started, archive=archive))
    except (ConfigError, Corrupted, DiskFull, Misconfigured, Halted) as error:
        problem = str(error)
        if isinstance(error, Corrupted):
            problem += f"; {recovery_advice()}"
        elif isinstance(error, Halted) and UPGRADE_BACKUP.exists():
            problem += f"; to return to an earlier release, restore {path / UPGRADE_BACKUP}"
        _log.critical("the node cannot start: %s", problem)
        return problem
    except Exception as error:  # noqa: BLE001 (the launcher raises it)
        _log.exception("the node has failed")
        return f"its node has failed: {type(error).__name__}: {error}; see {Path(path, LOG)}"
    return ""


def _require_room_if_new(settings: Settings, path: str) -> None:
    """A node with data starts on a full disk too, because it can serve reads and backups."""
    is_low = RealDisk().free_bytes(Path()) < settings.process.min_free_mib * MIB
    if is_low and not Path(DATA).exists():
        raise DiskFull(_no_space_error(settings, path))


def _no_space_error(settings: Settings, path: str) -> str:
    return (
        f"the directory stores jobs only while its disk has {settings.process.min_free_mib} MiB "
        f"free; free some space, or lower `min_free_mib` under [process] in {Path(path, SETTINGS)}"
    )


async def _run(
    settings: Settings,
    path: str,
    disk: HeldDisk,
    started: Callable[[], None],
    *,
    archive: Forked | None,
) -> None:
    with best_timers() as timers:
        node = _build(settings, path, disk, timers, archive=archive)
        group = node.group
        # This node upgrades unattended, and an earlier release cannot read a raised level.
        group.upgrader.before_raise = partial(back_up, group.services)
        try:
            await node.start()
            # Only now, because a leader needs all that `start` loads, such as extended leases.
            assert isinstance(group.consensus, Consensus)
            group.consensus.lead_alone()
            await _wait_until_started(group, disk.progress)
            is_draining = group.dispatcher.has_lease_of_stopping_worker
            Lifetime(node.request_stop, is_draining, successors=disk.listen(STOP_SOCKET))
            # Clients take a connection as the sign that the node serves, so the name comes last.
            files.replace(_UNPUBLISHED, SOCKET)
            started()
            await node.run()
        finally:
            _remove_sockets(disk)
            await group.stop()


async def _wait_until_started(group: RaftGroup, progress: StartProgress) -> None:
    while not _has_started(group):
        applied = group.state.applied_index
        await asyncio.sleep(_START_POLL_S)
        if group.state.applied_index > applied:
            progress.note()
    progress.end()


def _remove_sockets(disk: HeldDisk) -> None:
    for name in (SOCKET, _UNPUBLISHED, STOP_SOCKET):
        with suppress(OSError):  # it is missing, or that of a node that has taken over
            disk.remove(Path(name))


def _build(
    settings: Settings, path: str, disk: HeldDisk, timers: Timers, *, archive: Forked | None
) -> Node:
    memory = plan_memory(settings.process.memory_mib, nodes_on_host=1)
    if not settings.process.memory_mib:
        memory = MemoryPlan.of(min(memory.total // 2, MEMORY_MIB * MIB), "a directory's default")
        memory = memory.only_for_backlog_beyond(SMALL_MEMORY_MIB * MIB)
    raft = RaftSettings(
        cluster=settings.name,
        min_free_bytes=settings.process.min_free_mib * MIB,
        no_space_error=_no_space_error(settings, path),
        segment_bytes=8 * MIB,
        snapshot_bytes=32 * MIB,
        snapshot_entries=5_000,  # a program waits while its node replays the later ones
    )
    return Node(
        settings,
        DATA,
        wall_clock_ms=wall_clock_ms,
        wall_clock_us=wall_clock_us,
        clock=time.monotonic,
        rng=random.SystemRandom(),
        network=_NoPeers(),
        disk=disk,
        raft=raft,
        timers=timers,
        archive=Location(ProcessLink(archive), settings.data_dir(DATA) / DIRECTORY),
        memory=memory,
        private=disk.listen(_UNPUBLISHED),
    )


def _has_started(group: RaftGroup) -> bool:
    """Return whether the node serves, or its responses would say why it does not."""
    if group.halt_reason is not None:
        # `serve` adds how to go back, which helps only with the entries of a later release.
        kind = Misconfigured if group.state.halted is None else Halted
        raise kind(group.halt_reason)
    if len(group.consensus.members.nodes) > 1:
        raise Misconfigured("its node is now one of a cluster; use the URLs of that cluster")
    # On a full disk, or after a clock was ahead, a backup or a repair must be able to connect.
    return group.serving or not group.has_space() or group.log_time.problem is not None


class _NoPeers:
    """A `Network` that opens no port."""

    async def start(self, receiver: Receiver) -> None: ...

    async def stop(self) -> None: ...

    def set_members(self, members: Members) -> None: ...

    def send(self, peer: str, message: Message) -> bool:  # noqa: ARG002
        return False
