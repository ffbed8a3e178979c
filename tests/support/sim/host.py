"""Keeps the host and the checkout out of a run.

The length of a message decides when it arrives. So one more character in a path, a version, a
process id or the name of the core would give a seed another trace.
"""

import contextlib
import random
import socket
import traceback
import uuid
from collections.abc import Iterator
from pathlib import PurePath
from types import SimpleNamespace
from unittest import mock

from support.sim import threads
from support.sim.loop import SimLoop
from timeball.client.api import batching
from timeball.client.outbox import relay
from timeball.client.transport import scopes
from timeball.client.worker import registration, worker
from timeball.cluster.monitoring import build_info

_NAME = "simulated"
_VERSION = "1.0.0"
_OS = SimpleNamespace(getpid=lambda: 1_000)


@contextlib.contextmanager
def simulated_host(loop: SimLoop, seed: int) -> Iterator[None]:
    """Replace all that the product learns from its host or its installation."""
    rng = random.Random(f"{seed}/host")
    with (
        mock.patch.multiple(
            build_info, core=lambda: _NAME, allocator=lambda: _NAME, version=lambda: _VERSION
        ),
        mock.patch.object(registration, "VERSION", _VERSION),
        mock.patch.object(socket, "gethostname", return_value=_NAME),
        mock.patch.object(relay, "os", _OS),
        mock.patch.object(worker, "os", _OS),
        mock.patch.object(uuid, "uuid4", side_effect=lambda: uuid.UUID(int=rng.getrandbits(128))),
        mock.patch.object(scopes, "time", SimpleNamespace(monotonic=loop.time)),
        mock.patch.object(batching, "threading", threads),
        mock.patch.object(traceback.StackSummary, "format_frame_summary", _format_frame),
    ):
        yield


def _format_frame(_stack: object, frame: traceback.FrameSummary, **_: object) -> str:
    return f'  File "{PurePath(frame.filename).name}", line 1, in {frame.name}\n'
