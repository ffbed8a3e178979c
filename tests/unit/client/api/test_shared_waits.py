"""Many waits for results share requests."""

import asyncio
from random import Random

import pytest

from timeball.client import Client, NotFound, Unavailable

CHECK = "/v1/waits/check"
VIEW = {
    "job_id": "7", "queue": "q", "reason": "", "origin": None, "nominal_at": "", "due_at": "",
    "due": True, "finished_at": None, "attempts_used": 1, "max_attempts": 1,
    "cancel_requested": False, "result": None, "attempts": [],
}  # fmt: skip
FOREVER_MS = 2**52


def now_s():
    return asyncio.get_running_loop().time()


def serve(kit, peer, ends_in_s, *, is_older=False):
    """Serve executions that end after these times, and return their ids."""
    ends_s = {f"{number}-1": now_s() + each for number, each in enumerate(ends_in_s)}

    def view(name):
        state = "succeeded" if now_s() + 1e-6 >= ends_s[name] else "running"
        return VIEW | {"execution_id": name, "state": state}

    async def read(seen):
        name, wait_s = seen.path.split("/")[3], int(seen.headers.get("prefer", "wait=0")[5:])
        await asyncio.sleep(min(wait_s, ends_s[name] - now_s()))
        return kit.Answer(200, view(name))

    async def check(seen):
        ready = [
            {"index": index, "execution": view(name) if name in ends_s else None}
            for index, name in enumerate(each["execution_id"] for each in seen.body["waits"])
            if now_s() >= ends_s.get(name, 0)
        ]
        return kit.Answer(200, {"ready": ready})

    peer.usual |= {f"/v1/executions/{name}": read for name in ends_s}
    if not is_older:
        peer.usual[CHECK] = check
    return list(ends_s)


def test_thousands_of_endless_waits_take_few_requests(kit):
    async def scenario():
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            ids = serve(kit, peer, [12] * 2_000)
            views = await asyncio.gather(*(client.wait(x, wait_ms=FOREVER_MS) for x in ids))
            assert [(x.execution_id, x.state) for x in views] == [(x, "succeeded") for x in ids]
            assert len(peer.seen) < 200

    kit.run(scenario())


@pytest.mark.parametrize("is_older", [False, True])
@pytest.mark.parametrize("seed", range(2))
def test_each_wait_ends_on_time_whichever_others_come_and_go(kit, seed, is_older):
    rng = Random(seed)

    async def wait(client, name, ends_s):
        await asyncio.sleep(rng.uniform(0, 2))
        began_s, wait_s = now_s(), rng.choice([1, 30])
        expected_s = min(max(began_s, ends_s), began_s + wait_s)
        try:
            async with asyncio.timeout(rng.choice([rng.random(), 60])):
                view = await client.wait(name, wait_ms=wait_s * 1_000)
        except TimeoutError:
            pass
        else:
            assert view.execution_id == name
            assert now_s() > expected_s - 0.002
        assert now_s() < expected_s + (0.45 if is_older else 0.25)

    async def scenario():
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            times_s = [rng.uniform(0, 4) for _ in range(60)]
            pairs = zip(serve(kit, peer, times_s, is_older=is_older), times_s, strict=True)
            await asyncio.gather(*[wait(client, name, now_s() + each) for name, each in pairs])
            assert len(peer.to(CHECK)) == 1 if is_older else len(peer.to(CHECK)) > 1

    kit.run(scenario())


def test_waits_fall_back_at_once_behind_a_proxy_that_lacks_their_route(kit):
    async def no_route(_):
        return kit.Answer(404, b"<h1>Not Found</h1>", content_type="text/html")

    async def scenario():
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            ids, began_s = serve(kit, peer, [1] * 20), now_s()
            peer.usual[CHECK] = no_route
            views = await asyncio.gather(*(client.wait(x, wait_ms=10_000) for x in ids))
            assert {view.state for view in views} == {"succeeded"}
            assert (now_s() < began_s + 1.5, len(peer.to(CHECK))) == (True, 1)

    kit.run(scenario())


def test_passing_404_of_a_proxy_for_a_waits_own_poll_is_retried(kit):
    async def scenario():
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            [name], began_s = serve(kit, peer, [1]), now_s()
            read = peer.usual[f"/v1/executions/{name}"]

            async def missing_at_first(seen):
                if now_s() < began_s + 2:
                    return kit.Answer(404, b"<h1>Not Found</h1>", content_type="text/html")
                return await read(seen)

            peer.usual[f"/v1/executions/{name}"] = missing_at_first
            assert (await client.wait(name, wait_ms=10_000)).state == "succeeded"

    kit.run(scenario())


def test_unknown_id_fails_only_its_own_wait(kit):
    async def scenario():
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            waits = map(client.wait, [*serve(kit, peer, [1] * 20), "99-1"])
            *views, error = await asyncio.gather(*waits, return_exceptions=True)
            assert ({view.state for view in views}, type(error)) == ({"succeeded"}, NotFound)

    kit.run(scenario())


def test_reads_without_the_shared_route_take_turns_and_delay_no_other_call(kit):
    async def slowly(seen):
        await asyncio.sleep(0.25)
        return kit.Answer(200, VIEW | {"execution_id": "7-1", "state": "succeeded"})

    async def scenario():
        async with kit.peers(1) as [peer], Client(peer.url, timeout_ms=2_000) as client:
            peer.usual["/v1/executions/7-1"] = slowly
            waits = asyncio.gather(*(client.wait("7-1") for _ in range(200)))
            await asyncio.sleep(0.2)
            assert len(peer.to("/v1/executions/7-1")) == 8 + 8
            await asyncio.wait_for(client.execution("7-1"), 0.3)
            assert {view.state for view in await waits} == {"succeeded"}

    kit.run(scenario())


@pytest.mark.parametrize(("end", "error"), [("outage", Unavailable), ("close", RuntimeError)])
def test_all_waits_end_with_an_outage_or_their_client(kit, end, error):
    async def scenario():
        async with kit.peers(1) as [peer], Client(peer.url, failover_wait_ms=3_000) as client:
            waits = map(client.wait, serve(kit, peer, [100] * 20))
            waiting = asyncio.gather(*waits, return_exceptions=True)
            await asyncio.sleep(0.5)
            await (peer.stop() if end == "outage" else client.close())
            assert all(isinstance(each, error) for each in await asyncio.wait_for(waiting, 5))

    kit.run(scenario())
