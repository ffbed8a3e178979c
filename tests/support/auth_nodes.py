"""Whole nodes that require API keys, in virtual time. Requests enter at the API pipeline."""

import hashlib
import re
from typing import Any, NamedTuple

import msgspec

from support.clock_nodes import Nodes
from timeball.client import Client
from timeball.client.testing.transport import DirectTransport, VirtualNetwork
from timeball.cluster.http.messages import Request, Response
from timeball.cluster.state.schema.api_keys import ApiKey
from timeball.cluster.state.schema.operations import CreateApiKey, RevokeApiKey
from timeball.cluster.state.schema.results import ChangeStatus

ADMIN = "tb_the-key-in-the-configuration-file"
PERSON = "ada@example.com"
HOURLY = {"type": "every", "interval_ms": 3_600_000}


def auth_table(key: str = ADMIN) -> str:
    digest = hashlib.sha256(key.encode()).hexdigest()
    return f"\n[[auth.keys]]\nname = 'root'\nrole = 'admin'\nsha256 = '{digest}'\n"


class Reply(NamedTuple):
    status: int
    body: Any
    response: Response


class AuthNodes(Nodes):
    def __init__(self, names="a"):
        super().__init__(names)
        self._config += auth_table()

    def with_person(self, directory, role="admin") -> str:
        """Before `start`, set up single sign-on. Returns the token of `PERSON`."""
        from support.sign_on import Provider  # its libraries are slow to import

        provider, keys = Provider(), directory / "keys.json"
        provider.publish(keys)
        grant = f"[[auth.sso.grants]]\npeople = ['{PERSON}']\nrole = '{role}'\n"
        self._config += provider.table(keys, grants=grant)
        return provider.token("ada")

    async def ask(self, key, method, target, body=None, *, node=None, **headers) -> Reply:
        """Send one request, by default to the leader. Underscores in headers stand for dashes."""
        path, _, query = target.partition("?")
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        if key is not None:
            sent["authorization"] = f"Bearer {key}"
        raw = b""
        if body is not None:
            raw, sent["content-type"] = msgspec.json.encode(body), "application/json"
        served_by = self.nodes[node] if node else await self.serving()
        response = await served_by.application.handle(Request(method, path, query, sent, raw))
        is_json = "json" in response.content_type
        decoded = msgspec.json.decode(response.body) if is_json else response.body
        return Reply(response.status, decoded, response)

    def client(self, key=ADMIN, node=None) -> Client:
        """Return a client whose requests go to one node, by default to the current leader."""

        async def handle(request: Request) -> Response:
            request.headers["authorization"] = f"Bearer {key}"
            served_by = self.nodes[node] if node else await self.serving()
            return await served_by.application.handle(request)

        return Client("http://nodes", transport=DirectTransport(VirtualNetwork(handle)))

    async def admin(self, method, target, body=None, **headers):
        reply = await self.ask(ADMIN, method, target, body, **headers)
        assert reply.status < 300, reply
        return reply.body

    async def create_key(self, name, *roles, queues=(), expires_in_ms=0) -> str:
        """Store a replicated key, and return its text."""
        text = f"tb_secret-of-{name}"
        expires_ms = expires_in_ms and self.true_ms() + expires_in_ms
        key = ApiKey(name, hashlib.sha256(text.encode()).digest(), roles, tuple(queues), expires_ms)
        await self._commit(CreateApiKey(key), ChangeStatus.CREATED)
        return text

    async def revoke(self, name) -> None:
        await self._commit(RevokeApiKey(name), ChangeStatus.CHANGED)

    async def _commit(self, operation, expected) -> None:
        result = await (await self.serving()).group.commit.propose(operation)
        assert result.status is expected


async def park(nodes, queue, text) -> str:
    """Claim the only due job of a queue, and park it after the step "a". Return its id."""
    claim = {"queue": queue, "worker": "w", "max_executions": 1}
    (lease,) = (await nodes.admin("POST", "/v1/claims", claim))["executions"]
    hold = {"execution_id": lease["execution_id"], "token": lease["token"]}
    await nodes.admin("POST", "/v1/executions/checkpoint", {"items": [hold | {"name": "a"}]})
    parked = {"message": text, "stored": text, "new": text, "difference": "d"}
    await nodes.admin("POST", "/v1/executions/suspend", {"items": [hold | {"parked": parked}]})
    return lease["execution_id"]


async def read_stream(reply: Reply) -> bytes:
    return b"".join([part async for part in reply.response.stream.parts])


def notification_rule(queue):
    return {"condition": {"kind": "queue_stuck", "queues": [queue]}, "job": {"queue": queue}}


def sample(endpoint, ids):
    """Return a valid request that aims at the objects in `ids`."""
    queue, hold = ids["queue"], {"execution_id": ids["execution_id"], "token": ids["token"]}
    bill = {"task": "bill", "queue": queue}
    bodies = {
        "createJob": {"queue": queue},
        "createJobs": {"jobs": [{"queue": "mine"}, {"queue": queue}]},
        "createWorkflow": {"steps": {"a": {"queue": "mine"}, "b": {"queue": queue}}},
        "sendOutboxRows": {"rows": [{"key": "k" * 32, "job": {"queue": queue}}], "seen_index": 0},
        "reportOutboxRows": {"outbox": "shop", "relay": "r", "age_ms": 0, "unsent": []},
        "releaseOutboxRows": {"keys": ["k" * 32]},
        "putJob": {"queue": queue, "schedule": HOURLY},
        "(check|apply)Schedules": {
            "jobs": [{"name": "nightly", "job": {"queue": queue, "schedule": HOURLY}}]
        },
        "checkWaits": {
            "waits": [{"execution_id": ids["dead"]}, {"execution_id": ids["execution_id"]}]
        },
        "putSchedules": {
            "jobs": [
                {"queue": queue, "schedule": HOURLY, "of_task": {**bill, "name": "ann"}},
            ]
        },
        "findTaskSchedules": {"of_task": bill},
        "checkDeclarations": {"queues": {"queues": [{"queue": queue, "app": "a", "limits": {}}]}},
        "declareTasks": {"tasks": [{"name": "bill", "queue": queue, "fingerprint": "1"}]},
        "declareQueues": {"queues": [{"queue": queue, "app": "shop", "limits": {}}]},
        "declareSchedules": {
            "jobs": [
                {
                    "name": f"{queue}.declared",
                    "module": "m",
                    "fingerprint": "1",
                    "job": {"queue": queue, "schedule": HOURLY},
                }
            ]
        },
        "putNotificationRule": notification_rule(queue),
        "findUnusedValues": {"prefixes": []},
        "useStore": {"store": "/values", "ids": ["0" * 32], "users": [{"queue": queue}]},
        "recordNodeAction": {"action": "takeBackup", "node": "a"},
        "holdLimit": {"delay_ms": 1},
        "updateJob": {"priority": 1},
        "backfillJob": {"start": "2025-11-01T00:00:00Z", "until": "2025-11-02T00:00:00Z"},
        "previewSchedule": {"schedule": HOURLY},
        "claimExecutions": {"queue": queue, "worker": "w", "wait_ms": 0},
        "declineExecutions": {"items": [hold | {"code": "c", "message": "m", "wait_ms": 1}]},
        "moveRuns": {"execution_id": hold["execution_id"], "to": "shop@2"},
        "describeWorker": {"queues": [{"queue": queue}]},
        "withdrawClaims": {"request_ids": [ids["request_id"]]},
        "(start|heartbeat|complete|fail|release)Execution": {"token": ids["token"]},
        "(start|heartbeat|complete|fail|release)Executions": {"items": [hold]},
        "checkpointExecutions": {"items": [{**hold, "name": "a"}]},
        "suspendExecutions": {"items": [{**hold, "delay_ms": 1}]},
        "send(Message|Request)": {"execution_id": ids["execution_id"], "name": "a"},
        "(replay|purge)Dead": {"execution_ids": [ids["dead"]]},
        "retryParked": {"from_checkpoint": "a"},
        "previewErase": {"filter": {"queue": queue}},
        "eraseJobs": {"ids": [ids["dead"]]},
        "(preview|start)Bulk": {"action": "cancel", "filter": {"queue": queue}},
    }
    matching = [body for pattern, body in bodies.items() if re.fullmatch(pattern, endpoint.id)]
    body = matching[0] if matching else {} if endpoint.body else None
    path = endpoint.path.replace("limits/{name}", "limits/{limit}")
    path = path.replace("{version}", "shop@1")
    if endpoint.id == "continueExecution":
        ids = ids | {"execution_id": ids["dead"]}
    if endpoint.id in ("goOn", "retryParked"):
        ids = ids | {"execution_id": ids.get("parked", ids["execution_id"])}
    if endpoint.id == "runExecutionNow":
        ids = ids | {"execution_id": ids.get("delayed", ids["execution_id"])}
    path = re.sub(r"{(\w+)}", lambda found: ids.get(found[1], "x"), path)
    query = "?after=oldest&follow=false" if endpoint.id == "followEvents" else ""
    query = "?follow=false" if endpoint.id == "readStream" else query
    query = "?message_id=m" if endpoint.id == "getReply" else query
    if endpoint.id == "listWaitReasons":
        query = f"?executions={ids.get('parked', ids['execution_id'])}"
    query = "?start=2025-11-01&until=2025-11-02" if endpoint.id == "previewBackfill" else query
    return endpoint.method, path + query, body
