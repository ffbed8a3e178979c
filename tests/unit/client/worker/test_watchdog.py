"""The watchdog's heartbeats need neither the log nor the worker's connections. In real time."""

import asyncio
import logging
import threading
import time

import pytest

from timeball.client import Client, Worker
from timeball.client.worker import watchdog
from timeball.client.worker.stand_in import StandIn

HEARTBEAT = "/v1/executions/heartbeat"


@pytest.fixture
def peer(kit, monkeypatch):
    monkeypatch.setattr(StandIn, "start", lambda *_, **__: None)  # its heartbeats would count too
    with kit.serving() as serving:
        yield serving


def gets_heartbeats(peer, token):
    """Block until a lease has had three further heartbeats. Return False if they do not come."""

    def count():
        return sum(item["token"] == token for x in peer.to(HEARTBEAT) for item in x.body["items"])

    wanted = count() + 3
    until_s = time.monotonic() + 20
    while count() < wanted and time.monotonic() < until_s:
        time.sleep(0.05)
    return count() >= wanted


async def test_heartbeats_go_on_while_the_loop_and_the_log_are_blocked(kit, peer, caplog):
    was_kept = asyncio.get_running_loop().create_future()

    async def handle(context):
        with caplog.handler.lock:
            was_kept.set_result(gets_heartbeats(peer, context.token))

    peer.then("/v1/claims", kit.granted(kit.delivery(1)))
    async with Client(peer.url) as client, Worker(client, "default", handle, lease_ms=3_000):
        assert await was_kept
        while "has blocked the event loop" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    (warning,) = [one for one in caplog.records if "has blocked" in one.message]
    assert warning.levelno == logging.WARNING
    assert "in gets_heartbeats" in warning.message


async def test_heartbeats_go_on_while_a_slow_report_has_the_only_connection(kit, peer):
    is_over = threading.Event()

    async def respond_late(seen):
        await asyncio.to_thread(is_over.wait)
        return kit.reports(seen, "accepted", 200)

    async def handle(_):
        pass

    peer.then("/v1/claims", kit.granted(kit.delivery(1)))
    peer.usual["/v1/executions/complete"] = respond_late
    async with (
        Client(peer.url, connections=1, timeout_ms=90_000, attempt_timeout_ms=45_000) as client,
        Worker(client, "default", handle, lease_ms=3_000),
    ):
        try:
            assert await asyncio.to_thread(gets_heartbeats, peer, kit.delivery(1)["token"])
        finally:
            is_over.set()


async def test_heartbeats_go_on_while_the_replacement_of_a_stuck_process_hangs(kit, peer):
    is_replacing, is_over = threading.Event(), threading.Event()
    was_kept = asyncio.get_running_loop().create_future()
    healthy, stuck = kit.delivery(1), kit.delivery(2, timeout_ms=2_500)

    def replace(_):
        is_replacing.set()
        is_over.wait()

    async def handle(context):
        if context.token == healthy["token"]:
            await was_kept
            return
        handlers = worker._session.stopping_handlers
        handlers.grace_ms, handlers.on_stuck = 0, replace
        was_kept.set_result(is_replacing.wait(30) and gets_heartbeats(peer, healthy["token"]))
        is_over.set()

    peer.then("/v1/claims", kit.granted(healthy, stuck))
    async with Client(peer.url) as client:
        worker = Worker(client, "default", handle, lease_ms=3_000, concurrency=2)
        async with worker:
            assert await was_kept


@pytest.mark.parametrize("is_long", [False, True])
async def test_only_a_long_block_is_logged_if_no_handler_causes_it(
    kit, peer, caplog, monkeypatch, is_long
):
    monkeypatch.setattr(watchdog, "WARN_MS", 0)
    monkeypatch.setattr(watchdog, "WARN_OF_OTHERS_MS", 0 if is_long else 60_000)
    has_started, is_over = threading.Event(), threading.Event()

    def handle(_):
        has_started.set()
        is_over.wait()

    peer.then("/v1/claims", kit.granted(kit.delivery(1)))
    async with Client(peer.url) as client, Worker(client, "default", handle, lease_ms=1_000):
        try:
            await asyncio.to_thread(has_started.wait)
            assert gets_heartbeats(peer, kit.delivery(1)["token"])
        finally:
            is_over.set()
        while is_long and "has blocked" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert ("a callback or task has blocked" in caplog.text) == is_long
