"""The board that a worker shares with its stand-in, and the stand-in's rules. In real time."""

import asyncio
import json
import math
import os
import threading
import time
from contextlib import suppress

import pytest

from timeball._system import files, processes
from timeball._system.lease_board import BOARD_BYTES, LeaseBoard
from timeball.client import Client, Worker
from timeball.client.api.connection import resolve
from timeball.client.worker.stand_in_main import Keeper, Settings, stuck_from_ms


@pytest.fixture
def peer(kit):
    with kit.serving() as serving:
        yield serving


@pytest.fixture
def board():
    with files.open_nameless(BOARD_BYTES) as file:
        return LeaseBoard(file.fileno())


def test_a_board_keeps_no_descriptor_of_its_closed_file():
    with files.open_nameless(BOARD_BYTES) as file:
        board = LeaseBoard(file.fileno())
        closed = os.fstat(file.fileno())
    for descriptor in range(1_024):
        with suppress(OSError):
            assert not os.path.samestat(os.fstat(descriptor), closed)
    assert board.withdrawn_ms == 0


def test_a_page_has_only_whole_lines_of_its_latest_version(board):
    board.holdings.replace(b"a long first line\n")
    board.holdings.replace(b"one\n")
    board.holdings.append(b"two\n")
    assert (board.holdings.read(), board.extensions.read()) == (b"one\ntwo\n", b"")
    board.extensions.replace(b"fits\n" + b"x" * BOARD_BYTES + b"\n")
    board.extensions.append(b"x" * BOARD_BYTES + b"\n")
    assert (board.holdings.read(), board.extensions.read()) == (b"one\ntwo\n", b"fits\n")


@pytest.mark.parametrize(
    ("limits_ms", "stuck_ms"),
    [([math.inf], math.inf), ([100], 105), ([100, 9_000], 9_005), ([100, math.inf], 705)],
)
def test_a_silent_worker_is_stuck_only_when_every_job_is_overdue(limits_ms, stuck_ms):
    assert stuck_from_ms(limits_ms, grace_ms=5, stuck_drain_ms=600) == stuck_ms


@pytest.mark.parametrize("is_running", [True, False])
def test_the_stand_in_acts_only_for_a_worker_that_is_not_stopped(
    peer, board, monkeypatch, is_running
):
    monkeypatch.setattr(processes, "is_running_parent", lambda _: is_running)
    settings = Settings(
        worker_pid=1,
        access=resolve(peer.url).as_environment(),
        link="",
        is_replaceable=False,
        lease_ms=30_000,
        tick_ms=250,
        hold_timeouts=True,
        grace_ms=5_000,
        stuck_drain_ms=600_000,
    )
    lines = [[0, False], ["answered", 0], ["answered", 0, [["1-1", 7, 0]]]]
    board.holdings.replace("".join(json.dumps(line) + "\n" for line in lines).encode())
    keeper = Keeper(settings, board)
    with keeper._connect():
        keeper._act(is_silent=True)
    beats = [item["token"] for x in peer.to("/v1/executions/heartbeat") for item in x.body["items"]]
    assert beats == ([7] if is_running else [])
    assert not peer.to("/v1/claims/withdraw")


async def test_the_jobs_of_a_claim_that_the_stand_in_has_withdrawn_are_released(kit, peer):
    is_marked = threading.Event()
    is_claiming = threading.Event()
    handled = []

    async def grant_after_the_mark(seen):
        is_claiming.set()
        await asyncio.to_thread(is_marked.wait)
        return await kit.granted(kit.delivery(1))(seen)

    async def handle(context):
        handled.append(context.token)

    peer.then("/v1/claims", grant_after_the_mark)
    async with Client(peer.url) as client, Worker(client, "default", handle) as worker:
        await asyncio.to_thread(is_claiming.wait)
        worker._session.stand_in._board.withdrawn_ms = int(time.monotonic() * 1_000)
        is_marked.set()
        while not (handled or peer.to("/v1/executions/release")):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert handled == []
