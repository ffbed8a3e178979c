"""Runs the ordinary node in a directory: on a Unix socket, without peers, and with small sizes."""

from __future__ import annotations

import asyncio
import logging
import os
import random
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import uvloop

from timeball.client.runtime.directory_layout import DATA, LOG, SOCKET, STOP_SOCKET
from timeball.cluster.config import Settings
from timeball.cluster.config.directory import directory_settings
from timeball.cluster.directory.lifetime import Lifetime, listen, take_over
from timeball.cluster.directory.log_file import log_to_file
from timeball.cluster.directory.upgrade_backup import BACKUP, back_up
from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.errors import Halted, Misconfigured
from timeball.cluster.raft.members import Members
from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.raft.transport.interface import Receiver
from timeball.cluster.raft.transport.messages import Message
from timeball.cluster.runtime.resources import MIB, MemoryPlan, configure_malloc, plan_memory
from timeball.cluster.runtime.timerfd import best_timers
from timeball.cluster.runtime.timers import Timers, wall_clock_ms
from timeball.cluster.server.exit_codes import EXIT_HALTED, CommandFailed, reporting_errors
from timeball.cluster.server.group import RaftGroup
from timeball.cluster.server.node import Node

_log = logging.getLogger(__name__)

MEMORY_MIB = 512
"""The most that the node plans for by default. It also leaves half to the application."""
_UNPUBLISHED = f"{SOCKET}.new"
_START_POLL_S = 0.01


def serve(path: str, started: Callable[[], None]) -> str:
    """Serve the current directory, whose address has this path. Return why that failed, or ""."""
    try:
        log_to_file()
        with reporting_errors():
            settings = directory_settings(path)
            logging.root.setLevel(settings.process.log_level.upper())
            configure_malloc()
            take_over()
            _require_no_server()
            uvloop.run(_run(settings, started))
    except CommandFailed as error:
        _log.critical("the node cannot start: %s", error.message)
        if error.exit_code == EXIT_HALTED and BACKUP.exists():
            return f"{error.message}; to return to an earlier release, restore {path / BACKUP}"
        return error.message
    except Exception as error:  # noqa: BLE001 (the launcher raises it)
        _log.exception("the node has failed")
        return f"its node has failed: {type(error).__name__}: {error}; see {Path(path, LOG)}"
    return ""


def _require_no_server() -> None:
    try:
        RealDisk().lock(Path(DATA)).close()
    except Misconfigured as error:
        raise Misconfigured("`timeball server` runs on its data; use its URL") from error


async def _run(settings: Settings, started: Callable[[], None]) -> None:
    with best_timers() as timers:
        node = _build(settings, timers)
        group = node.group
        group.upgrader.before_raise = partial(back_up, group.services)
        try:
            await node.start()
            while not _has_started(group):  # noqa: ASYNC110 (only during the start)
                await asyncio.sleep(_START_POLL_S)
            Lifetime(node.request_stop)
            os.rename(_UNPUBLISHED, SOCKET)
            started()
            await node.run()
        finally:
            _remove_sockets()
            await group.stop()


def _remove_sockets() -> None:
    for name in (SOCKET, _UNPUBLISHED, STOP_SOCKET):
        Path(name).unlink(missing_ok=True)


def _build(settings: Settings, timers: Timers) -> Node:
    memory = plan_memory(settings.process.memory_mib, nodes_on_host=1)
    if not settings.process.memory_mib:
        memory = MemoryPlan.of(min(memory.total // 2, MEMORY_MIB * MIB), "a directory's default")
    raft = RaftSettings(
        cluster=settings.name,
        min_free_bytes=settings.process.min_free_mib * MIB,
        segment_bytes=8 * MIB,
        snapshot_bytes=32 * MIB,
        snapshot_entries=5_000,  # a program waits while its node replays the later ones
    )
    return Node(
        settings,
        DATA,
        wall_clock_ms=wall_clock_ms,
        clock=time.monotonic,
        rng=random.SystemRandom(),
        network=_NoPeers(),
        raft=raft,
        timers=timers,
        memory=memory,
        private=listen(_UNPUBLISHED),
    )


def _has_started(group: RaftGroup) -> bool:
    """Return whether the node serves, or its responses would say why it does not."""
    if group.halt_reason is not None:
        raise Halted(group.halt_reason)
    if len(group.consensus.members.nodes) > 1:
        raise Misconfigured("its node is now one of a cluster; use the URLs of that cluster")
    return group.serving or not group.has_space() or group.log_time.problem is not None


class _NoPeers:
    """A `Network` that opens no port."""

    async def start(self, receiver: Receiver) -> None: ...

    async def stop(self) -> None: ...

    def set_members(self, members: Members) -> None: ...

    def send(self, peer: str, message: Message) -> bool:  # noqa: ARG002
        return False
