"""The client's tests can pass on Windows, which takes two seconds to refuse a connection."""

import asyncio
from asyncio.selector_events import BaseSelectorEventLoop

import pytest

from support import refusals
from timeball.client import Client

pytestmark = pytest.mark.slow  # it needs psutil

CREATED = {"status": "created", "job_id": "1", "execution_id": "1-1"}


def test_unreachable_node_costs_no_virtual_time_if_the_system_refuses_slowly(kit, monkeypatch):
    async def refuse_slowly(loop, sock, address, connect=BaseSelectorEventLoop.sock_connect):
        try:
            await connect(loop, sock, address)
        except ConnectionRefusedError:
            await asyncio.sleep(2)
            raise

    async def scenario():
        async with kit.peers(2) as [dead, alive], Client([dead.url, alive.url]) as client:
            await dead.stop()
            alive.then("/v1/jobs", kit.Answer(201, CREATED))
            before = asyncio.get_running_loop().time()
            await client.create()
            assert asyncio.get_running_loop().time() == before

    pytest.importorskip("psutil")
    monkeypatch.setattr(BaseSelectorEventLoop, "sock_connect", refuse_slowly)
    refusals.make_instant(monkeypatch)
    kit.run(scenario())
