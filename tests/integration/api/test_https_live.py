"""A cluster with TLS and API keys: forwarding, and claims whose clients disconnect."""

import asyncio
import contextlib
import json
import select
import socket
import ssl

import pytest
import pytest_asyncio

from timeball.cluster.dev.local_cluster import LocalCluster

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with LocalCluster.in_directory(tmp_path_factory.mktemp("https"), secure=True) as started:
        yield started


async def node_named(cluster, role):
    leader = await cluster.leader()
    return leader if role == "leader" else next(name for name in cluster.names if name != leader)


async def post(session, url, body):
    async with session.post(url, json=body) as response:
        assert response.status in (200, 201), await response.text()
        return await response.json()


async def wait_for_queue(cluster, name, **counts):
    async with asyncio.timeout(60):
        while True:
            view = await cluster.view(await cluster.leader())
            found = [queue for queue in view.queues if queue.name == name] if view else []
            if found and all(getattr(found[0], key) == value for key, value in counts.items()):
                return
            await asyncio.sleep(0.02)


def send_claim(cluster, name, queue, request_id):
    """Send a claim that waits, and return its socket."""
    address = cluster.settings.node(name).http
    plain = socket.create_connection((address.host, address.port), timeout=30)
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    context = ssl.create_default_context(cafile=cluster.ca_file)
    client = context.wrap_socket(plain, server_hostname=address.host)
    claim = {"queue": queue, "worker": "w", "wait_ms": 60_000, "lease_ms": 600_000}
    body = json.dumps(claim | {"request_id": request_id})
    head = f"POST /v1/claims HTTP/1.1\r\nAuthorization: Bearer {cluster.api_key}\r\n"
    head += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
    client.sendall((head + body).encode())
    return client


def close_gracefully(client):
    client.setblocking(False)
    with contextlib.suppress(ssl.SSLError):
        client.unwrap()
    client.close()


def close_unread(client):
    assert select.select([client], [], [], 30)[0], "the claim got no response"
    client.close()


async def test_a_follower_forwards_over_tls_with_the_clients_key(cluster):
    follower = cluster.url(await node_named(cluster, "follower"))
    async with cluster.session() as session, session.post(f"{follower}/v1/jobs", json={}) as reply:
        assert reply.status == 201
        assert reply.headers["Timeball-Leader"].startswith("https://")


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("leave", [ssl.SSLSocket.close, close_gracefully])
async def test_a_claim_whose_tls_client_disconnects_leaves_no_lease(cluster, role, leave):
    name, queue = await node_named(cluster, role), f"{role}-{leave.__name__}"
    url = cluster.url(await cluster.leader())
    async with cluster.session() as session:
        await post(
            session,
            f"{url}/v1/jobs",
            {"queue": queue, "schedule": {"type": "after", "delay_ms": 10**9}},
        )

        waiting = await asyncio.to_thread(send_claim, cluster, name, queue, f"{queue}-waiting")
        await wait_for_queue(cluster, queue, waiting_claims=1)
        leave(waiting)
        await wait_for_queue(cluster, queue, waiting_claims=0)

        granted = await asyncio.to_thread(send_claim, cluster, name, queue, f"{queue}-granted")
        await wait_for_queue(cluster, queue, waiting_claims=1)
        granted.setblocking(False)
        with contextlib.suppress(ssl.SSLWantReadError):
            granted.recv(1)  # consumes the session tickets
        leaving = asyncio.create_task(asyncio.to_thread(close_unread, granted))
        await post(session, f"{url}/v1/jobs", {"queue": queue})
        await leaving
        await wait_for_queue(cluster, queue, leased=1)  # its response was written
        await post(session, f"{url}/v1/claims/withdraw", {"request_ids": [f"{queue}-granted"]})
        await wait_for_queue(cluster, queue, leased=0, waiting_claims=0)

        claim = {"queue": queue, "worker": "next", "wait_ms": 30_000}
        (delivery,) = (await post(session, f"{url}/v1/claims", claim))["executions"]
        assert delivery["attempt"] == 1
