"""Pollers that send a claim and disconnect without reading the response.

They use raw sockets, because a client library would read the response as soon as it arrived.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import struct
from collections import Counter
from collections.abc import Sequence
from typing import Literal, get_args

import msgspec

from timeball.cluster.config import Address

HangupMode = Literal["reset", "close", "half"]
"""How a poller disconnects: it resets the connection, closes it regardless of any response, or
closes it after the first bytes of a response, if one arrives.
"""

MODES: tuple[HangupMode, ...] = get_args(HangupMode)
QUEUE = "hangups"
WAIT_MS = 30_000
LEASE_MS = 600_000
"""Longer than any run, so an unreleased lease cannot expire before it is detected."""
MAX_EXECUTIONS = 3
"""Maximum executions per claim."""
SPREAD_S = 1.0
"""The period over which a wave's pollers arrive evenly. The next wave follows at once."""
MIN_HOLD_S = 0.02
MAX_HOLD_S = 0.5
"""Maximum of the random time from a claim to its disconnect."""
IN_TIME_S = 0.9
"""A poller that disconnects later than this, because the machine was slow, proves nothing: a client
that has had its response for a second is assumed to have read it.
"""
FIRST_BYTES = 40
_RESET = struct.pack("ii", 1, 0)


class HangupPollers:
    """Waves of pollers, spread over the nodes and the ways of disconnecting."""

    def __init__(self, addresses: Sequence[Address], seed: int) -> None:
        self._addresses = addresses
        self._random = random.Random(seed)
        self.hung_up: Counter[HangupMode] = Counter()
        self.overslept: set[str] = set()
        """Worker names of the pollers that disconnected too late."""
        self.refused = 0
        """Connections that a node did not accept."""

    async def wave(self, name: str, count: int) -> None:
        """Run one wave of pollers with a common name prefix, until all have disconnected."""
        await asyncio.gather(
            *(self._poll_and_hang_up(name, place, count) for place in range(count))
        )

    async def _poll_and_hang_up(self, name: str, place: int, count: int) -> None:
        worker = f"{name}-{place}"
        address = self._addresses[place % len(self._addresses)]
        mode = MODES[place // len(self._addresses) % len(MODES)]
        hold_s = self._random.uniform(MIN_HOLD_S, MAX_HOLD_S)
        loop = asyncio.get_running_loop()
        await asyncio.sleep(SPREAD_S * place / count)
        with socket.socket() as connection:
            connection.setblocking(False)
            try:
                await loop.sock_connect(connection, (address.host, address.port))
                sent_s = loop.time()
                await loop.sock_sendall(connection, _claim(address, worker))
            except OSError:
                self.refused += 1
                return
            await asyncio.sleep(hold_s)
            if mode == "reset":
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            elif mode == "half":
                with contextlib.suppress(BlockingIOError):  # no response yet
                    connection.recv(FIRST_BYTES)
        self.hung_up[mode] += 1
        if loop.time() - sent_s > IN_TIME_S:
            self.overslept.add(worker)


def _claim(address: Address, worker: str) -> bytes:
    body = msgspec.json.encode(
        {
            "queue": QUEUE,
            "worker": worker,
            "max_executions": MAX_EXECUTIONS,
            "wait_ms": WAIT_MS,
            "lease_ms": LEASE_MS,
        }
    )
    head = (
        f"POST /v1/claims HTTP/1.1\r\nHost: {address}\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(body)}\r\n\r\n"
    )
    return head.encode() + body
