"""Leases behind a real HAProxy and a real nginx, and the files for them in configs/.

`TIMEBALL_WORKER_PYTHON` names the Python of another release, to run its worker instead.
"""

import asyncio
import base64
import contextlib
import ipaddress
import json
import os
import random
import re
import signal
import sys
import uuid
from collections import Counter
from functools import partial
from pathlib import Path

import anyio
import pytest
import pytest_asyncio

from support.api_keys import ADMIN, TESTER, WORKER
from support.certificates import shared_ca_file
from support.load_balancers import CONFIGS, LoadBalancer
from support.real_clusters import RealCluster
from timeball.client import NewJob, OutcomeUnknown, Retry, Success
from timeball.client.messages import MAX_BODY_BYTES
from timeball.cluster.http.connection import WRITE_DEADLINE_S

pytestmark = pytest.mark.asyncio(loop_scope="session")

ONCE = Retry(max_attempts=1)
OURS = ["haproxy", "nginx"]
PYTHON = os.environ.get("TIMEBALL_WORKER_PYTHON", sys.executable)
PYTHON_WORKER = """
import asyncio, sys
from timeball.client import Worker

async def handle(context):
    # One write, because all workers share the file. Unbuffered, `print` writes each part alone.
    sys.stdout.write(context.execution_id + " started\\n")
    sys.stdout.flush()
    await asyncio.sleep(2)

asyncio.run(Worker(None, sys.argv[1], handle, concurrency=8).run())
"""
BLOCKING_POLLER = """
import sys
from timeball.client import SyncClient

SyncClient().claim(queue=sys.argv[1], worker="poller", wait_ms=40_000)
"""
WORKERS = {
    "python": [(PYTHON, "-c", PYTHON_WORKER)],
    "node": [("node", CONFIGS.parent / "examples/node_worker/worker.mjs")] * 8,
    "curl": [("bash", Path(__file__).with_name("curl_worker.sh"))] * 8,
}


@pytest_asyncio.fixture(loop_scope="session")
async def url(request, shared_cluster, tmp_path):
    kind = getattr(request, "param", "debian-haproxy")
    async with LoadBalancer(kind, shared_cluster, tmp_path) as balancer:
        yield balancer.url


@pytest_asyncio.fixture(loop_scope="session")
async def direct(shared_cluster):
    async with TESTER.client(shared_cluster.urls) as client:
        yield client


@pytest.fixture
def queue():
    return f"balanced-{uuid.uuid4().hex[:8]}"


@contextlib.asynccontextmanager
async def running(url, *command, stdout=None):
    variables = WORKER.environment(url) | {"NODE_EXTRA_CA_CERTS": str(shared_ca_file())}
    process = await asyncio.create_subprocess_exec(
        *command, env=variables, stdout=stdout, start_new_session=True
    )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


async def wait_for_claims(client, queue, *, waiting=True):
    async with asyncio.timeout(30):
        while True:
            view = await client.queue(queue, consistency="strong")
            if bool(view.waiting_claims) == waiting:
                return
            await asyncio.sleep(0.02)


async def assert_next_job_is_free(client, queue):
    await client.create(queue=queue, retry=ONCE)
    claimed = await client.claim(queue=queue, worker="next", wait_ms=5_000)
    assert [one.attempt for one in claimed.executions] == [1]
    await client.complete([Success(one.execution_id, one.token) for one in claimed.executions])


async def claim_once(url, queue, headers=(), **fields):
    """Claim on a connection of its own. HAProxy then often resets its connection to the node."""
    claim = {"queue": queue, "worker": "plain", "wait_ms": 5_000, **fields}
    async with (
        WORKER.session(headers=headers) as session,
        session.post(f"{url}/v1/claims", json=claim) as response,
    ):
        (delivery,) = (await response.json())["executions"]
    return delivery


@pytest.mark.timeout(240)
@pytest.mark.parametrize("secure", [False, True], ids=["plain", "tls"])
@pytest.mark.parametrize("kind", ["debian-haproxy", *OURS])
async def test_jobs_start_once_through_a_reload_and_a_killed_leader(tmp_path, kind, secure):
    log = tmp_path / "starts.log"

    def starts():
        pattern = r"(\d+-\d+)(?: started| succeeded| failed|: the report)"
        return Counter(re.findall(pattern, log.read_text()))

    async def wait_for_starts(count):
        while starts().total() < count:  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        cluster = await enter(RealCluster.in_directory(tmp_path / "cluster", secure=secure))
        balancer = await enter(LoadBalancer(kind, cluster, tmp_path))
        client = await enter(TESTER.client(balancer.url))
        output = stack.enter_context(log.open("a"))
        jobs = []
        for name, commands in WORKERS.items():
            for command in commands:
                await enter(running(balancer.url, *command, name, stdout=output))
            job = NewJob(queue=name, payload={"name": "Ada", "work_ms": 2_000}, retry=ONCE)
            jobs += await client.create_many([job] * 80)
        await wait_for_starts(len(jobs) // 6)
        balancer.reload()
        await wait_for_starts(len(jobs) // 2)
        await cluster.kill(await cluster.leader())
        ended = [await client.wait(job.execution_id, wait_ms=120_000) for job in jobs]
        assert Counter(one.state for one in ended) == {"succeeded": len(jobs)}
        await wait_for_starts(len(jobs))
    assert starts() == {job.execution_id: 1 for job in jobs}


async def test_lease_holds_after_haproxy_has_reset_the_connection(url, direct, queue):
    await direct.create_many([NewJob(queue=queue, retry=ONCE)] * 6)
    held = [await claim_once(url, queue, request_id=f"{queue}-{n}") for n in range(6)]
    assert not (await direct.claim(queue=queue, worker="other", wait_ms=300)).executions
    repeated = await claim_once(url, queue, request_id=f"{queue}-0")
    assert repeated["token"] == held[0]["token"]
    reports = await direct.complete([Success(one["execution_id"], one["token"]) for one in held])
    assert [one.verdict for one in reports] == ["accepted"] * 6


async def test_job_that_kills_its_worker_becomes_a_dead_letter(url, direct, queue):
    for _ in range(6):
        job = await direct.create(queue=queue, retry=ONCE)
        await claim_once(url, queue, lease_ms=500)
        assert (await direct.wait(job.execution_id, wait_ms=20_000)).state == "dead"


async def test_prefetched_job_that_never_started_uses_no_attempt(url, direct, queue):
    await direct.create(queue=queue, retry=ONCE)
    await claim_once(url, queue, {"Prefer": "lease=reserved"}, lease_ms=500)
    claimed = await direct.claim(queue=queue, worker="next", wait_ms=20_000)
    assert [one.attempt for one in claimed.executions] == [1]
    await direct.complete([Success(one.execution_id, one.token) for one in claimed.executions])


@pytest.mark.parametrize(
    "command",
    [WORKERS["python"][0], WORKERS["node"][0], (sys.executable, "-c", BLOCKING_POLLER)],
    ids=["python", "node", "sync-client"],
)
async def test_worker_that_has_stopped_gets_no_job(url, direct, queue, command):
    async with running(url, *command, queue) as worker:
        await wait_for_claims(direct, queue)
        worker.send_signal(signal.SIGINT)
        await worker.wait()
    await assert_next_job_is_free(direct, queue)


@pytest.mark.parametrize("url", OURS, indirect=True)
async def test_killed_poller_gets_no_job_with_our_files(url, direct, queue):
    async with running(url, sys.executable, "-c", BLOCKING_POLLER, queue):
        await wait_for_claims(direct, queue)
    await wait_for_claims(direct, queue, waiting=False)
    await assert_next_job_is_free(direct, queue)


async def test_claim_that_is_cancelled_as_its_client_closes_is_withdrawn(url, direct, queue):
    async with WORKER.client(url) as client:
        claim = asyncio.create_task(client.claim(queue=queue, worker="w", wait_ms=40_000))
        await wait_for_claims(direct, queue)
        claim.cancel()
    await assert_next_job_is_free(direct, queue)


async def test_claim_in_a_cancelled_scope_of_anyio_is_withdrawn(url, direct, queue):
    async with WORKER.client(url) as client, anyio.create_task_group() as group:
        group.start_soon(lambda: client.claim(queue=queue, worker="w", wait_ms=40_000))
        await wait_for_claims(direct, queue)
        group.cancel_scope.cancel()
    await assert_next_job_is_free(direct, queue)


@contextlib.asynccontextmanager
async def frozen(cluster):
    cluster.signal("a", signal.SIGSTOP)
    try:
        yield
    finally:
        cluster.signal("a", signal.SIGCONT)


@pytest.mark.parametrize("is_blocking", [False, True], ids=["async", "blocking"])
async def test_claim_that_times_out_at_a_frozen_node_uses_no_attempt(tmp_path, queue, is_blocking):
    options = {"queue": queue, "worker": "w", "lease_ms": 600_000, "timeout_ms": 1_000}
    async with (
        RealCluster.in_directory(tmp_path / "cluster", names=["a"]) as cluster,
        LoadBalancer("debian-haproxy", cluster, tmp_path) as balancer,
        TESTER.client(cluster.urls) as direct,
        WORKER.client(balancer.url) as client,
    ):
        with WORKER.sync_client(balancer.url) as blocking:
            claim = partial(asyncio.to_thread, blocking.claim) if is_blocking else client.claim
            await direct.create(queue=queue, retry=ONCE)
            async with frozen(cluster):
                with pytest.raises(OutcomeUnknown):
                    await claim(**options)
                await asyncio.sleep(3)  # longer than one try to withdraw it
            await asyncio.sleep(1)  # for the claim to reach the node
            claimed = await direct.claim(queue=queue, worker="next", wait_ms=20_000)
            assert [one.attempt for one in claimed.executions] == [1]


async def test_cancelled_claim_with_the_callers_request_id_can_be_repeated(url, direct, queue):
    options = {"queue": queue, "worker": "w", "wait_ms": 20_000, "request_id": queue}
    async with WORKER.client(url) as client:
        claim = asyncio.create_task(client.claim(**options))
        await wait_for_claims(direct, queue)
        claim.cancel()
        await asyncio.wait([claim])
        await direct.create(queue=queue, retry=ONCE)
        (delivery,) = (await client.claim(**options)).executions
        (report,) = await client.complete([Success(delivery.execution_id, delivery.token)])
    assert report.verdict == "accepted"


@pytest.mark.parametrize("is_balanced", [False, True])
async def test_600_cancelled_claims_use_no_attempt(shared_cluster, url, direct, queue, is_balanced):
    rng, loop = random.Random(1), asyncio.get_running_loop()
    cancelled = 0
    span_s = 0.01
    async with WORKER.client(url if is_balanced else shared_cluster.urls) as client:
        while cancelled < 600:
            await direct.create(queue=queue, retry=ONCE)
            claim = asyncio.create_task(
                client.claim(queue=queue, worker="w", wait_ms=5_000, lease_ms=600_000)
            )
            loop.call_later(rng.uniform(0, span_s), claim.cancel)
            await asyncio.wait([claim])
            # One claim in five completes on any machine, so some are cancelled just before that.
            span_s *= 1.02 if claim.cancelled() else 0.92
            if claim.cancelled():
                cancelled += 1
                claim = direct.claim(queue=queue, worker="next", wait_ms=20_000)
            (delivery,) = (await claim).executions
            assert delivery.attempt == 1
            await direct.complete([Success(delivery.execution_id, delivery.token)])


@pytest.mark.parametrize("url", OURS, indirect=True)
async def test_our_files_pass_large_requests_slashes_and_events(url, queue):
    name = "pool/../a b%2F?é"
    async with ADMIN.client(url) as client:
        assert (await client.quiet_worker(name)).name == name
        await client.resume_worker(name)

    async def body():
        yield json.dumps({"jobs": [{"queue": queue}]}).encode().ljust(MAX_BODY_BYTES)

    async with (
        TESTER.session(headers={"Content-Type": "application/json"}) as session,
        session.get(f"{url}/v1/events?queue={queue}") as events,
        session.post(f"{url}/v1/jobs/batch", data=body()) as created,
    ):
        assert created.status == 200
        await asyncio.wait_for(events.content.readuntil(b"execution.created"), 30)


@pytest.mark.timeout(150)
async def test_our_files_outlast_the_longest_poll(shared_cluster, tmp_path, queue):
    async def poll(kind):
        claim = {"queue": queue, "worker": kind, "wait_ms": 60_000}
        (tmp_path / kind).mkdir()
        async with (
            LoadBalancer(kind, shared_cluster, tmp_path / kind) as balancer,
            WORKER.session() as session,
            session.post(f"{balancer.url}/v1/claims", json=claim) as response,
        ):
            return response.status

    assert await asyncio.gather(*map(poll, OURS)) == [200, 200]


async def test_haproxy_reaches_a_node_while_none_is_ready(tmp_path):
    async with (
        RealCluster.in_directory(tmp_path / "cluster") as cluster,
        LoadBalancer("haproxy", cluster, tmp_path) as balancer,
        ADMIN.session() as session,
    ):
        await cluster.kill("a")
        await cluster.kill("b")
        await asyncio.sleep(10)  # the last node notices, and then fails two checks
        async with session.get(f"{balancer.url}/v1/cluster") as response:
            assert response.status == 200


async def serving_nodes(session, url, requests=12):
    """Return the names of the nodes that serve some requests, none of which may fail."""
    names = set()
    for _ in range(requests):
        async with session.get(f"{url}/v1/cluster", raise_for_status=True) as response:
            names.add((await response.json())["node"])
    return names


async def wait_until_served_by(session, url, names):
    async with asyncio.timeout(30):
        while await serving_nodes(session, url) != set(names):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("secure", [False, True], ids=["plain", "tls"])
async def test_haproxy_prefers_the_leader_and_fails_no_read_when_that_changes(tmp_path, secure):
    async with (
        RealCluster.in_directory(tmp_path / "cluster", secure=secure) as cluster,
        LoadBalancer("haproxy", cluster, tmp_path) as balancer,
        ADMIN.session() as session,
    ):
        first = await cluster.leader()
        await wait_until_served_by(session, balancer.url, [first])
        successor = next(name for name in cluster.names if name != first)
        await cluster.transfer_leadership(successor)
        await wait_until_served_by(session, balancer.url, [successor])
        await cluster.kill(successor)
        assert successor not in await serving_nodes(session, balancer.url)
        await wait_until_served_by(session, balancer.url, [await cluster.leader()])


@pytest.mark.parametrize("prefers_leader", [True, False])
async def test_haproxy_ends_the_claims_that_wait_on_a_frozen_leader(
    tmp_path, queue, prefers_leader
):
    edits = {} if prefers_leader else {"lt 3000": "lt 0"}
    async with (
        RealCluster.in_directory(tmp_path / "cluster") as cluster,
        LoadBalancer("haproxy", cluster, tmp_path, edits=edits) as balancer,
        ADMIN.session() as session,
        TESTER.client(balancer.url) as client,
        TESTER.client(cluster.urls) as direct,
    ):
        leader = await cluster.leader()
        serving = [leader] if prefers_leader else cluster.names
        await wait_until_served_by(session, balancer.url, serving)
        options = {"queue": queue, "wait_ms": 60_000, "max_executions": 1}
        claims = asyncio.gather(*(client.claim(worker=name, **options) for name in "xyz"))
        while (await direct.queue(queue)).waiting_claims < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        cluster.signal(leader, signal.SIGSTOP)
        await client.create_many([NewJob(queue=queue)] * 3)
        claimed = await asyncio.wait_for(claims, 20)
        await cluster.kill(leader)
    assert [len(one.executions) for one in claimed] == [1] * 3


async def test_haproxy_gives_up_a_frozen_leader_within_two_seconds():
    """By its settings, since a clock would measure the test machine's load."""
    text = (CONFIGS / "haproxy.cfg").read_text()
    pattern = r"default-server check inter (\d+)ms fastinter (\d+)ms fall (\d+)"
    inter_ms, fastinter_ms, fall = map(int, re.search(pattern, text).groups())
    (verdict_ms,) = map(int, re.findall(r"default-server inter (\d+)ms fall 1 ", text))
    # The first check begins within `inter`, and each one fails after that long.
    assert inter_ms + fall * inter_ms + (fall - 1) * fastinter_ms + verdict_ms < 2_000


async def test_haproxy_ends_no_claim_while_checks_are_slow_and_no_other_node_leads(tmp_path, queue):
    async with (
        RealCluster.in_directory(tmp_path / "cluster", names=["a"]) as cluster,
        LoadBalancer("haproxy", cluster, tmp_path) as balancer,
        TESTER.client(cluster.urls) as direct,
    ):
        claim = asyncio.create_task(claim_once(balancer.url, queue, wait_ms=60_000))
        await wait_for_claims(direct, queue)
        async with frozen(cluster):
            await wait_for_log(balancer, "ready/a is DOWN")
            await asyncio.sleep(2)
        balancer.reload()
        await asyncio.sleep(1)
        await direct.create(queue=queue)
        assert (await claim)["attempt"] == 1


async def wait_for_log(balancer, text):
    async with asyncio.timeout(30):
        while text not in balancer.log.read_text():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_haproxy_logs_no_alarm_at_a_planned_handover(tmp_path):
    async with (
        RealCluster.in_directory(tmp_path / "cluster") as cluster,
        LoadBalancer("haproxy", cluster, tmp_path) as balancer,
        ADMIN.session() as session,
    ):
        for name in "abcabc":
            if name != await cluster.leader():
                await cluster.transfer_leadership(name)
            await wait_until_served_by(session, balancer.url, [name])
        assert not re.findall(r"(?m)^<[0-3]>.*", balancer.log.read_text())
        await cluster.kill("a")
        await wait_for_log(balancer, "nodes/a is DOWN")


async def test_node_at_its_bound_of_connections_refuses_only_the_excess(tmp_path, queue):
    async def claim(session):
        body = {"queue": queue, "worker": "w", "wait_ms": 60_000}
        async with session.post(f"{balancer.url}/v1/claims", json=body) as response:
            return response.status

    process = {"connections_per_peer": 40}
    async with (
        RealCluster.in_directory(tmp_path / "cluster", process=process) as cluster,
        LoadBalancer("haproxy", cluster, tmp_path) as balancer,
        ADMIN.session() as admin,
        WORKER.session() as session,
        WORKER.client(balancer.url) as worker,
        TESTER.client(cluster.urls) as direct,
    ):
        leader = await cluster.leader()
        await wait_until_served_by(admin, balancer.url, [leader])
        await direct.create(queue=f"{queue}-held")
        held = await claim_once(balancer.url, f"{queue}-held", lease_ms=60_000)
        claims = []
        for _ in range(60):
            claims.append(asyncio.create_task(claim(session)))
            await asyncio.sleep(0.1)  # 120 handshakes at once outlast `timeout connect` under load
        await asyncio.sleep(6)  # the load balancer's probes, and those of the other nodes
        waiting = [one for one in claims if not one.done()]
        (report,) = await worker.complete([Success(held["execution_id"], held["token"])])
        for one in waiting:
            one.cancel()
        assert report.verdict == "accepted"
        assert 20 <= len(waiting) <= 40
        assert {one.result() for one in claims if one not in waiting} == {503}
        assert f"nodes/{leader} is DOWN" not in balancer.log.read_text()
        assert "handing over" not in cluster.log_path(leader).read_text()


@pytest.mark.parametrize(
    "edits",
    [{"Timeball-Role": "Unknown"}, {"lt 3000": "lt 0"}],
    ids=["no node says that it leads", "the leader has enough connections"],
)
async def test_haproxy_falls_back_to_every_ready_node(shared_cluster, tmp_path, edits):
    async with (
        LoadBalancer("haproxy", shared_cluster, tmp_path, edits=edits) as balancer,
        ADMIN.session() as session,
    ):
        await asyncio.sleep(2)  # until each node has been checked
        await wait_until_served_by(session, balancer.url, shared_cluster.names)


async def test_haproxy_does_not_send_the_requests_host_as_the_server_name(shared_cluster, tmp_path):
    """HAProxy 3.3 does that by default."""
    edits = {"\ndefaults\n": "\ndefaults\n    default-server sni req.hdr(host),field(1,:)\n"}
    async with (
        LoadBalancer("haproxy", shared_cluster, tmp_path, edits=edits) as balancer,
        ADMIN.session() as session,
        session.get(f"{balancer.url}/v1/cluster", headers={"Host": "jobs.example.com"}) as response,
    ):
        assert response.status == 200


def with_hosts(directory, text):
    """Return a launcher whose program knows only the names in a hosts file, and that file."""
    hosts = directory / "hosts"
    hosts.write_text(text)
    sources = directory / "nsswitch.conf"
    sources.write_text("passwd: files\ngroup: files\nhosts: files\n")
    mounts = [f"mount -n --bind {file} /etc/{file.name}" for file in (hosts, sources)]
    script = " && ".join([*mounts, 'exec "$@"'])
    as_root = ["--map-root-user"] if os.getuid() else []
    return ("unshare", "--mount", *as_root, "sh", "-c", script, "sh"), hosts


async def test_haproxy_starts_while_a_nodes_name_is_gone(shared_cluster, tmp_path):
    launcher, _ = with_hosts(tmp_path, "")
    edits = {"tb-c:7001": "gone:7001", "Timeball-Role": "Unknown"}
    async with (
        LoadBalancer("haproxy", shared_cluster, tmp_path, edits=edits, launcher=launcher) as one,
        ADMIN.session() as session,
    ):
        await wait_until_served_by(session, one.url, "ab")


async def test_nginx_file_needs_no_name_to_start():
    """nginx exits if it cannot look up one name of an upstream."""
    hosts = re.findall(r"(?m)^ *server (\S+):7001", (CONFIGS / "nginx.conf").read_text())
    assert len({ipaddress.ip_address(host) for host in hosts}) == 3


@pytest.mark.parametrize("kind", OURS)
async def test_reload_follows_a_name_to_its_new_address(shared_cluster, tmp_path, kind):
    runbook = (CONFIGS.parent / "docs/guides/runbook.md").read_text()
    assert "reload your" in runbook.partition("## Lose a node")[2].partition("\n## ")[0]
    nodes = shared_cluster.settings.nodes
    edits = {f"tb-{node.name}:7001": f"new-{node.name}:{node.http.port}" for node in nodes}
    # No node listens at the second address.
    launcher, hosts = with_hosts(tmp_path, "127.0.0.1 new-a new-b\n127.0.0.2 new-c\n")
    edits["Timeball-Role"] = "Unknown"  # so that HAProxy uses every node
    async with (
        LoadBalancer(kind, shared_cluster, tmp_path, edits=edits, launcher=launcher) as balancer,
        ADMIN.session() as session,
    ):
        hosts.write_text("127.0.0.1 new-a new-b new-c\n")
        await wait_until_served_by(session, balancer.url, "ab")
        balancer.reload()
        async with ADMIN.session(headers={"Connection": "close"}) as fresh:
            await wait_until_served_by(fresh, balancer.url, "abc")


@pytest.mark.timeout(180)
async def test_backup_through_nginx_reaches_a_slow_client_whole(tmp_path):
    """nginx would read ahead until its file is full, and then not until the client has all that."""
    edits = {"location / {": "location / { proxy_max_temp_file_size 24m;"}  # by default 1 GiB
    edits |= {f"server tb-{name}": "# " for name in "bc"}
    async with (
        RealCluster.in_directory(tmp_path / "cluster", names=("a",)) as cluster,
        LoadBalancer("nginx", cluster, tmp_path, edits=edits) as balancer,
        ADMIN.client(cluster.urls) as client,
        ADMIN.session() as session,
    ):
        for _ in range(100):
            await client.create(payload=base64.b64encode(os.urandom(600_000)).decode())
        async with session.post(f"{balancer.url}/v1/cluster/backup") as response:
            for _ in range(int(WRITE_DEADLINE_S + 10) * 10):
                await response.content.readexactly(40_000)
                await asyncio.sleep(0.1)
            await response.read()
        assert "served a backup" in cluster.log_end("a")
