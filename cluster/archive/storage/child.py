"""The archive's process. It serves one socket from its node for changes, and one for each reader.

Each message is a 32-bit length and MessagePack. The process ends when the node closes a socket or
dies, at once: an unfinished transaction is rolled back by the next start.

One thread writes and three read. In WAL mode a search never blocks a write. One reader serves only
lookups by id. The second abandons a read that takes much CPU time, and the third then repeats it.
So expensive reads wait only for each other, and no cost has to be estimated.
"""

import gc
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

import msgspec

from timeball._system import processes, signals
from timeball.cluster.archive import commands
from timeball.cluster.archive.storage.engine import StorageEngine
from timeball.cluster.archive.storage.index_budget import TimedIndexBudget
from timeball.cluster.runtime.resources import configure_malloc

NICENESS = 5
SOCKETS = 1 + len(commands.READERS)
_SWITCH_S = 0.0005
"""A lookup needs the interpreter lock again after each call into SQLite, and waits this long."""


def _serve(descriptor: int, kind: Any, execute: Callable[[Any], object]) -> NoReturn:
    decode = msgspec.msgpack.Decoder(kind).decode
    encode = msgspec.msgpack.Encoder().encode
    try:
        with socket.socket(fileno=descriptor) as link, link.makefile("rb") as incoming:
            while head := incoming.read(4):
                reply = encode(execute(decode(incoming.read(int.from_bytes(head)))))
                link.sendall(len(reply).to_bytes(4) + reply)
    finally:
        # Any thread must be able to end the process. The node reopens the archive in a new one.
        os._exit(0)


def main(sockets: list[int]) -> None:
    """Serve the sockets that the node has passed, in a new or a forked process."""
    for number in signals.stop_signals(hangup=True):  # the node stops it, after its last write
        signal.signal(number, signal.SIG_IGN)
    processes.lower_priority(NICENESS)  # never take a CPU from the node
    configure_malloc()
    gc.freeze()
    gc.set_threshold(20_000)
    gc.enable()  # a node forks while it has turned it off
    engine = StorageEngine(TimedIndexBudget())
    sys.setswitchinterval(_SWITCH_S)
    changes, *reads = sockets
    for reader, descriptor in zip(commands.READERS, reads, strict=True):
        serving = (descriptor, commands.Read, partial(engine.read, reader=reader))
        threading.Thread(target=_serve, args=serving, daemon=True).start()
    _serve(changes, commands.Change, engine.change)


if __name__ == "__main__":
    main(processes.inherited_sockets())
