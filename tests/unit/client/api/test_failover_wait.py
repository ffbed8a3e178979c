"""How long a call waits for a cluster that is down: with a failover wait, and with a timeout."""

import asyncio
import os
import socket
from datetime import timedelta
from types import SimpleNamespace

import pytest

from support.raft_harness import virtual
from support.reachable_nodes import ReachableNodes
from timeball import App, configure
from timeball.client import (
    After,
    Backoff,
    Client,
    OutcomeUnknown,
    Overloaded,
    SyncClient,
    Unavailable,
    Worker,
    current_client,
    current_sync_client,
)
from timeball.client.api.connection import resolve
from timeball.client.testing import allow_real_cluster

WAIT_MS = 3_000


async def seconds_until(error, call):
    began_s = asyncio.get_running_loop().time()
    with pytest.raises(error):
        await call
    return asyncio.get_running_loop().time() - began_s


async def serving_nodes():
    nodes = await ReachableNodes().start()
    await nodes.serving()
    return nodes


async def break_cluster(nodes, fault):
    """Return the coroutine function that ends the outage."""
    names = "ab" if fault == "no quorum" else "abc"
    for name in names:
        (nodes.pause if fault == "hanging" else nodes.kill)(name)
    await asyncio.sleep(2)

    async def repair():
        if fault == "hanging":
            for name in names:
                nodes.resume(name)
        else:
            await nodes.start(*names)
        await nodes.serving()
        await asyncio.sleep(2)

    return repair


FAULTS = pytest.mark.parametrize("fault", ["refusing", "hanging", "no quorum"])


@FAULTS
@virtual
async def test_only_the_first_call_waits_and_calls_work_again_after_the_outage(fault):
    nodes = await serving_nodes()
    client = nodes.connect(failover_wait_ms=WAIT_MS)
    await client.create(queue="q")
    repair = await break_cluster(nodes, fault)

    first_error = OutcomeUnknown if fault == "hanging" else Unavailable
    assert 2.5 < await seconds_until(first_error, client.create(queue="q")) <= 3.01
    nodes.requests.clear()
    for _ in range(3):
        assert await seconds_until(Unavailable, client.create(queue="q")) == 0
    later = []
    for _ in range(100):
        await asyncio.sleep(0.1)
        later.append(await seconds_until(Unavailable, client.create(queue="q")))
    assert max(later) <= 0.31
    assert sum(later) < 3
    assert set(nodes.requests) == {"GET /readyz"}, "so `Unavailable` is true: nothing was applied"

    await repair()
    await asyncio.gather(*(client.create(queue="q") for _ in range(5)))
    assert (await client.queue("q")).scheduled == 6


@pytest.mark.parametrize("fault", ["kill", "pause", "isolate"])
@virtual
async def test_a_call_outlasts_the_failure_of_the_leader(fault):
    nodes = await serving_nodes()
    leader = await nodes.serving()
    client = nodes.connect(leader.me.name, *nodes.others(leader), failover_wait_ms=WAIT_MS)
    job = await client.create(queue="q")
    waiting = asyncio.ensure_future(client.wait(job.execution_id, wait_ms=20_000))
    await asyncio.sleep(5.5)
    getattr(nodes, fault)(leader.me.name)
    await client.create(queue="q")
    assert (await waiting).state == "scheduled"
    assert (await client.queue("q")).scheduled == 2


@pytest.mark.parametrize("fault", ["refusing", "hanging"])
@pytest.mark.parametrize("kind", ["wait", "stream", "events"])
@virtual
async def test_a_long_wait_ends_soon_in_an_outage(kind, fault):
    nodes = await serving_nodes()
    client = nodes.connect(failover_wait_ms=WAIT_MS)
    job = await client.create(queue="q")
    call = {
        "wait": lambda: client.wait(job.execution_id, wait_ms=600_000),
        "stream": lambda: anext(client.stream(job.execution_id, "tokens")),
        "events": lambda: anext(client.events()),
    }[kind]
    await break_cluster(nodes, fault)
    assert 2.5 < await seconds_until(Unavailable, call()) <= 4.01
    assert await seconds_until(Unavailable, call()) <= 0.31


@virtual
async def test_nodes_that_are_too_slow_for_a_short_probe_are_found_again(monkeypatch):
    nodes = await serving_nodes()
    client, handle = nodes.connect(failover_wait_ms=WAIT_MS), nodes._handle
    repair = await break_cluster(nodes, "refusing")
    await seconds_until(Unavailable, client.create(queue="q"))
    await repair()

    async def slowly(url, request):
        await asyncio.sleep(0.4)
        return await handle(url, request)

    monkeypatch.setattr(nodes, "_handle", slowly)
    await seconds_until(Unavailable, client.create(queue="q"))
    await asyncio.sleep(30)
    await client.create(queue="q")


@virtual
async def test_a_full_queue_or_a_hasty_call_is_no_outage(caplog):
    nodes = await serving_nodes()
    client = nodes.connect(failover_wait_ms=WAIT_MS)
    await client.update_queue("full", max_pending=1)
    job = await client.create(queue="full", schedule=After(delay_ms=60_000))
    assert await seconds_until(Overloaded, client.create(queue="full")) <= 3
    repair = await break_cluster(nodes, "refusing")
    await seconds_until(Unavailable, client.wait_reason(job.execution_id, timeout_ms=100))
    repairing = asyncio.ensure_future(repair())
    await client.create(queue="q")
    await repairing
    assert "fail at once" not in caplog.text


@virtual
async def test_a_task_outlasts_an_outage_although_its_worker_shares_the_client_of_a_site():
    nodes = await serving_nodes()
    client, app = nodes.connect(failover_wait_ms=WAIT_MS), App("shop")
    started, is_down = asyncio.Event(), asyncio.Event()

    @app.task
    async def order() -> None:
        started.set()
        await is_down.wait()
        await asyncio.gather(*(client.create(queue="mail") for _ in range(8)))

    async with Worker(client, tasks=app, lease_ms=60_000):
        job = await order.submit(client)
        await started.wait()
        repair = await break_cluster(nodes, "refusing")
        await seconds_until(Unavailable, client.create(queue="q"))
        is_down.set()
        await asyncio.sleep(5)
        await repair()
        ended = await client.wait(job.execution_id)
    assert (ended.state, len(ended.attempts)) == ("succeeded", 1)


@pytest.fixture
def down():
    """Three addresses that refuse connections."""
    with socket.socket() as a, socket.socket() as b, socket.socket() as c, allow_real_cluster():
        for bound in (a, b, c):
            bound.bind(("127.0.0.1", 0))
        yield [f"http://127.0.0.1:{bound.getsockname()[1]}" for bound in (a, b, c)]


@pytest.fixture
def clock():
    """Virtual time for a `SyncClient`."""

    def pause(seconds):
        clock.now_ms += round(1_000 * seconds)

    clock = SimpleNamespace(now_ms=0)
    clock.options = {"monotonic_ms": lambda: clock.now_ms, "pause": pause}
    return clock


def test_the_variable_applies_to_a_client_but_not_to_a_relay_or_command(down, clock, monkeypatch):
    monkeypatch.setenv("TIMEBALL_FAILOVER_WAIT_MS", "3000")
    for urls, options, expected_ms in [
        (down, {}, 3_000),
        (down, {"failover_wait_ms": 0}, 30_000),
        (resolve(down), {}, 30_000),  # as these are made
    ]:
        clock.now_ms = 0
        with SyncClient(urls, **options, **clock.options) as client, pytest.raises(Unavailable):
            client.create(queue="q")
        assert expected_ms - 100 < clock.now_ms <= expected_ms


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_configure_applies_to_both_forms_of_enqueue_and_to_a_fork(down, monkeypatch):
    monkeypatch.setenv("TIMEBALL_URLS", ",".join(down))
    send = App("shop").task(name="send")(lambda: None)
    configure(failover_wait=timedelta(milliseconds=500))
    try:
        with pytest.raises(Unavailable, match=r"\(POST /v1/jobs, \d+ attempts"):
            asyncio.run(send.aenqueue())
        with pytest.raises(Unavailable, match="was not sent"):
            send.enqueue()
        if (pid := os.fork()) == 0:
            try:
                send.enqueue()
            except Unavailable as error:
                os._exit("was not sent" not in str(error))
            os._exit(2)
        assert os.waitpid(pid, 0)[1] == 0
    finally:
        configure()
    assert current_client()._policy.breaker is current_sync_client().stepped._policy.breaker is None


@pytest.mark.parametrize("text", ["3", "3s", "-1"])
def test_a_failover_wait_that_is_not_in_milliseconds_is_refused(text, monkeypatch):
    monkeypatch.setenv("TIMEBALL_FAILOVER_WAIT_MS", text)
    with pytest.raises(ValueError, match=r"TIMEBALL_FAILOVER_WAIT_MS: .* such as 3000"):
        Client()
    with pytest.raises(ValueError, match="failover_wait_ms: 3 ms is too short"):
        configure(failover_wait_ms=3)


@pytest.mark.parametrize("options", [{"api_key": "k"}, {"failover_wait_ms": WAIT_MS}])
def test_an_error_in_production_does_not_advise_a_local_cluster(options, down, clock, caplog):
    client = SyncClient(down, **options, **clock.options)
    with client, pytest.raises(Unavailable, match="check that the nodes run") as caught:
        client.create(queue="q")
    assert "timeball dev" not in f"{caught.value} {caplog.text}"


@pytest.mark.parametrize("call", [lambda x: x.create(queue="q"), lambda x: next(x.events())])
@pytest.mark.parametrize("backoff", [None, Backoff(base_ms=20, cap_ms=150)])
def test_a_long_timeout_is_honoured(call, backoff, down, clock):
    timeout_ms = 70_000 if backoff is None else 5_000
    client = SyncClient(down, timeout_ms=timeout_ms, backoff=backoff, **clock.options)
    with client, pytest.raises(Unavailable):
        call(client)
    assert timeout_ms - 100 < clock.now_ms <= timeout_ms


def test_a_call_ends_although_its_clock_is_frozen(down):
    client = SyncClient(down, monotonic_ms=lambda: 0, pause=lambda _: None)
    with client, pytest.raises(Unavailable):
        client.create(queue="q")


@virtual
async def test_a_lost_write_is_not_repeated_once_the_cluster_may_have_forgotten_it():
    nodes = await serving_nodes()
    await break_cluster(nodes, "hanging")
    client = nodes.connect(timeout_ms=3_600_000)
    assert 500 < await seconds_until(OutcomeUnknown, client.create(queue="q")) < 600
