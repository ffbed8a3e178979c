"""Starts a virtual cluster on a state that a cluster of a lower feature level has left.

A node does not serve at those levels, so tests cannot make such states. Release 0.24.0, which
could, has recorded those in `compatibility/old_states/`. Each test says what is in its own.
"""

import base64
import json
import zlib
from contextlib import asynccontextmanager
from pathlib import Path
from unittest import mock

import msgspec

from timeball.client.testing import VirtualCluster
from timeball.cluster.dev import embedded
from timeball.cluster.dev.single_node_consensus import SingleNodeConsensus
from timeball.cluster.state.machine import StateMachine

RECORDED = Path(__file__).parents[1] / "compatibility" / "old_states"


@asynccontextmanager
async def upgraded(name):
    """Yield the cluster at the time of the recording, once its node has raised the level."""
    recorded = json.loads((RECORDED / f"{name}.json").read_text("utf-8"))
    chunks = msgspec.msgpack.decode(zlib.decompress(base64.b64decode(recorded["snapshot"])))

    class Restarted(SingleNodeConsensus):
        async def start(self):
            self._machine.load(chunks)
            assert self._machine.level == recorded["level"]
            self.applied_index = self.last_index = self._machine.applied_index
            await super().start()

    with mock.patch.object(embedded, "SingleNodeConsensus", Restarted):
        # With the seed of the recording, new requests would get the ids of its receipts.
        async with VirtualCluster(start=recorded["now_ms"], seed=1) as cluster:
            state = cluster._node.group.state
            assert state.level == state.supported_level
            yield cluster
            (twin := StateMachine()).load(state.dump())
            assert (twin.digest(), twin.memory.used) == (state.digest(), state.memory.used)
