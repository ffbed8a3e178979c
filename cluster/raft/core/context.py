"""What the parts of the engine share.

No part imports `Engine`. Each declares a `Host` protocol, which extends one of those here with what
else it uses. The engine satisfies them all, so the interfaces cost nothing at run time.
"""

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Protocol

from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.core.progress import FollowerProgress
from timeball.cluster.raft.interface import StateMachine, Stats
from timeball.cluster.raft.members import Members
from timeball.cluster.raft.storage.disk_space import DiskSpace
from timeball.cluster.raft.storage.memory_log import MemoryLog
from timeball.cluster.raft.storage.storage import Storage
from timeball.cluster.raft.transport.messages import Message

STOPPED = "the node has stopped"
"""The value of `halted` after an orderly stop, which is no failure."""


# `leader` imports the parts that use this, so they cannot import `Leadership` itself.
class Leading(Protocol):
    """A `Leadership`, as seen by the parts that it is built on."""

    def progress(self, peer: str) -> FollowerProgress: ...

    def introduced(self, peer: str, incarnation: int, votes: bool) -> None: ...

    def retained_index(self) -> int | None: ...

    def hand_over(self) -> bool: ...


class Local(Protocol):
    """A node without its peers: settings, time, storage, role, and the guard around changes."""

    name: str
    settings: RaftSettings
    clock: Callable[[], float]
    loop: asyncio.AbstractEventLoop
    storage: Storage
    space: DiskSpace
    machine: StateMachine
    stats: Stats
    halted: str | None

    @property
    def term(self) -> int: ...

    # These are properties so that they are read-only. A part's `Host` can then narrow a type.
    @property
    def leadership(self) -> Leading | None: ...

    @property
    def log(self) -> MemoryLog: ...

    @property
    def last_index(self) -> int: ...

    @property
    def applied_index(self) -> int: ...

    # Every timer or task that changes state enters this. It halts the node on an error, except on
    # DiskFull, and swallows the expected ones, so the code after the block may still run.
    def guard(self) -> AbstractContextManager[None, bool]: ...

    # A task calls this after each wait: a node that has stopped meanwhile may have released its
    # data directory.
    def cancel_if_halted(self) -> None: ...

    def step_down(self, term: int) -> None: ...


class Networked(Local, Protocol):
    """A node among its peers."""

    members: Members

    # These include the non-voters, so a quorum must be counted by `members.voters`.
    @property
    def others(self) -> list[str]: ...

    @property
    def leader(self) -> str | None: ...

    @property
    def commit_index(self) -> int: ...

    def commit(self, index: int) -> None: ...

    def connected(self, peer: str) -> bool: ...

    def introduce(self, peer: str) -> None: ...

    def send(self, peer: str, message: Message) -> None: ...
