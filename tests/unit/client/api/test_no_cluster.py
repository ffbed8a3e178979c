"""Without a cluster, a call soon says where it looks and what to start, and its error is short."""

import socket
import traceback
from types import SimpleNamespace

import pytest

from timeball.client import Client, SyncClient, Unavailable, task, use_client


@task
def send() -> None: ...


@pytest.fixture
def urls():
    with socket.socket() as one, socket.socket() as other:
        for bound in (one, other):
            bound.bind(("127.0.0.1", 0))
        yield [f"http://127.0.0.1:{bound.getsockname()[1]}" for bound in (one, other)]


@pytest.mark.parametrize(
    "call",
    [lambda _: send.enqueue(), lambda client: client.job("1"), lambda x: next(x.events())],
    ids=["enqueue", "read", "stream"],
)
def test_a_call_without_a_cluster_logs_one_line_within_two_seconds(call, urls, caplog):
    clock = SimpleNamespace(now_ms=0, silent_ms=0)

    def pause(seconds):
        clock.now_ms += round(1_000 * seconds)
        if not caplog.messages:
            clock.silent_ms = clock.now_ms

    client = SyncClient(urls, monotonic_ms=lambda: clock.now_ms, pause=pause)
    with client, use_client(client), pytest.raises(Unavailable) as caught:
        call(client)
    assert clock.silent_ms <= 2_000
    assert clock.now_ms > 25_000
    (line,) = caplog.messages
    for text in (line, str(caught.value)):
        assert all(part in text for part in (*urls, "TIMEBALL_URLS", "`timeball dev`"))


async def test_the_error_of_an_enqueue_without_a_cluster_shows_only_the_callers_line(urls):
    async with Client(urls, timeout_ms=20) as client:
        with SyncClient(urls, timeout_ms=20) as blocking, use_client(client, blocking):
            with pytest.raises(Unavailable) as plain:
                send.enqueue()
            with pytest.raises(Unavailable) as awaited:
                await send.aenqueue()
    for caught in (plain, awaited):
        assert "".join(traceback.format_exception(caught.value)).count("\n") <= 5
