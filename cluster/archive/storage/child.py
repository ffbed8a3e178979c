"""The archive's process. It serves two sockets from its node: one for changes and one for reads.

Each message is a 32-bit length and MessagePack. The process ends when the node closes a socket or
dies, at once: an unfinished transaction is rolled back by the next start.
"""

from __future__ import annotations

import contextlib
import gc
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable
from typing import Any, NoReturn

import msgspec

from timeball.cluster.archive import commands
from timeball.cluster.archive.storage.engine import Engine

NICENESS = 5


def _serve(descriptor: int, kind: Any, execute: Callable[[Any], object]) -> NoReturn:
    decode, encode = msgspec.msgpack.Decoder(kind).decode, msgspec.msgpack.Encoder().encode
    try:
        with socket.socket(fileno=descriptor) as link, link.makefile("rb") as incoming:
            while head := incoming.read(4):
                reply = encode(execute(decode(incoming.read(int.from_bytes(head)))))
                link.sendall(len(reply).to_bytes(4) + reply)
    finally:
        os._exit(0)


def main() -> None:
    """Serve the two descriptors on the command line."""
    for number in (signal.SIGINT, signal.SIGTERM):  # the node stops it, after its last write
        signal.signal(number, signal.SIG_IGN)
    with contextlib.suppress(OSError, AttributeError):  # never take a CPU from the node
        os.nice(NICENESS)
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    gc.freeze()
    gc.set_threshold(20_000)
    engine = Engine()
    changes, reads = map(int, sys.argv[1:3])
    threading.Thread(target=_serve, args=(reads, commands.Read, engine.read), daemon=True).start()
    _serve(changes, commands.Change, engine.change)


if __name__ == "__main__":
    main()
