"""Every endpoint is tried with every kind of key. A rejected request changes nothing."""

from __future__ import annotations

import asyncio
import functools
import re

import pytest

from support.auth_nodes import (
    ADMIN,
    HOURLY,
    PERSON,
    AuthNodes,
    notification_rule,
    read_stream,
    sample,
)
from support.raft_harness import virtual
from timeball.cluster.api.openapi import build
from timeball.cluster.api.routes import ENDPOINTS

ROLES = ("submit", "work", "read", "operate", "backup", "admin")
PUBLIC = {"getHealth", "getReadiness", "getInstance"}
GRANTED = {
    "submit": "(apply|declare)Schedules|(create|get|cancel|retry)Workflow|getWorkflowGraph|"
    "holdLimit|declareQueues|(send|release)OutboxRows|sendMessage|list(Checkpoints|Messages)|"
    "(create|put|update|delete|cancel|pause|resume|trigger|rerun|backfill|explain)Job|skipNext"
    "|(pause|resume|continue)Execution|unskip|cancelExecution|runExecutionNow"
    "|sendRequest|getReply"
    "|listTasks|(enqueue|preview)Task|findTaskSchedules"
    "|readStream|checkSchedules|createJobs|getJob|getNamedJob|getExecution|previewSchedule"
    "|getWaitReason|checkWaits|getOtherFleet"
    "|getStore|getCluster|getDescription|getIdentity",
    "work": "holdLimit|declareSchedules|listParents|(checkpoint|suspend|decline)Executions|"
    "declareTasks|getQueueSlots|"
    "claimExecutions|withdrawClaims?|(start|heartbeat|complete|fail|release)Executions?"
    "|(describe|remove)Worker|declareQueues|awaitCancellations|getStore|findUnusedValues|useStore"
    "|getCluster|getDescription|getIdentity",
    "read": "list(Schedules|Jobs|Executions|Dead|Queues|Checkpoints|Messages)"
    "|checkDeclarations|listTasks|listAudit|listVersions|listLimits|getLimit|listLimitKeys"
    "|findTaskSchedules|checkWaits|getOtherFleet"
    "|listWorkers|listWorkerExecutions|listWorkflows|getWorkflow|getWorkflowGraph|listParents"
    "|get(Job|NamedJob|Execution|WaitReason|Delivery|Queue|QueueSlots|Worker|Node|Store)"
    "|searchExecutions|completeNames|getStatistics|groupDead|listFindings|forecastSchedules"
    "|getReply|readStream|(preview|list|get)Bulk|listNotificationRules|listMembers"
    "|listNodes|getMetrics|explainJob|previewSchedule|followEvents|getCluster|getDescription|getIdentity",
    "backup": "(take|confirm)Backup|recordNodeAction|getIdentity",
    "admin": ".*",
}
"""The operation ids that each role may call, as the security guide states them."""
GRANTED["operate"] = GRANTED["read"] + (
    "|replay(Matching)?Dead|(start|stop)Bulk|endSleep|(pause|drain|resume)Queue|skipNext"
    "|(cancel|delete|pause|resume)Job|(pause|resume|continue)Execution|(cancel|retry)Workflow"
    "|unskip|cancelExecution|runExecutionNow"
)
HARMLESS = {"getCluster", "getIdentity", "getDescription", "previewSchedule", *PUBLIC}
"""Endpoints that name no queue, and that a key limited to queues may call."""
HARMLESS |= {"releaseOutboxRows", "getStore", "findUnusedValues"}
FILTERED = {"listSchedules", "listJobs", "listExecutions", "listDead", "listQueues", "followEvents"}
FILTERED |= {"searchExecutions", "completeNames", "getStatistics", "groupDead", "listFindings"}
FILTERED |= {"listBulk", "listWorkflows", "listWorkers", "listWorkerExecutions"}
FILTERED |= {"forecastSchedules"}
FILTERED |= {"listTasks", "listVersions", "listLimits", "listNotificationRules"}
FILTERED |= {"listAudit"}
SECRET = "classified"
"""Part of the name of the foreign queue, and of its payloads, workers and errors."""

build_once = functools.cache(build)
each_endpoint = pytest.mark.parametrize("endpoint", ENDPOINTS, ids=lambda endpoint: endpoint.id)


async def populate(nodes: AuthNodes) -> dict[str, str]:
    """Fill a queue with a dead letter, a lease and a recurring job, and return their ids."""
    job = {"queue": SECRET, "payload": SECRET, "retry": {"max_attempts": 1}}
    claim = {"queue": SECRET, "worker": SECRET, "lease_ms": 600_000, "tags": ["version:shop@1"]}
    ended = await nodes.admin("POST", "/v1/workflows", {"steps": {SECRET: job}})
    await nodes.admin("POST", f"/v1/workflows/{ended['workflow_id']}/cancel")
    pinned = {**job, "pin": "shop"}
    creates = {"failed": ("/v1/jobs", job), "claim-1": ("/v1/workflows", {"steps": {"a": pinned}})}
    leases = []
    for request_id, create in creates.items():
        await nodes.admin("POST", *create)
        claimed = await nodes.admin("POST", "/v1/claims", {**claim, "request_id": request_id})
        leases += claimed["executions"]
    dead, leased = leases
    failure = {"token": dead["token"], "message": SECRET}
    await nodes.admin("POST", f"/v1/executions/{dead['execution_id']}/fail", failure)
    sleep = {"name": SECRET, "kind": "sleep", "delay_ms": 600_000}
    hold = {"execution_id": leased["execution_id"], "token": leased["token"]}
    await nodes.admin("POST", "/v1/executions/checkpoint", {"items": [hold | sleep]})
    named = await nodes.admin("PUT", "/v1/jobs/by-name/nightly", {**job, "schedule": HOURLY})
    nothing = {"action": "cancel", "filter": {"queue": SECRET, "task": "none"}}
    action = await nodes.admin("POST", "/v1/bulk", nothing)
    await nodes.admin("GET", f"/v1/bulk/{action['bulk_id']}?wait_ms=1000")
    await nodes.admin("PUT", "/v1/notification-rules/nightly", notification_rule(SECRET))
    task = {"name": "bill", "queue": SECRET, "fingerprint": "1", "definition": {}}
    await nodes.admin("POST", "/v1/tasks", {"tasks": [task]})
    await nodes.admin("PATCH", f"/v1/limits/{SECRET}", {"max_concurrency": 1})
    later = {"schedule": {"type": "after", "delay_ms": 600_000}}
    delayed = await nodes.admin("POST", "/v1/jobs", job | later)
    return {
        "delayed": delayed["execution_id"],
        "bulk_id": action["bulk_id"],
        "job_id": named["job_id"],
        "workflow_id": ended["workflow_id"],
        "name": "nightly",
        "execution_id": leased["execution_id"],
        "dead": dead["execution_id"],
        "token": leased["token"],
        "request_id": "claim-1",
        "queue": SECRET,
        "limit": SECRET,
        "task": "bill",
        "worker": SECRET,
    }


@each_endpoint
@virtual
async def test_every_endpoint_requires_a_valid_api_key_with_the_right_role(endpoint):
    nodes = await AuthNodes().start()
    request = sample(endpoint, await populate(nodes))
    keys = {role: await nodes.create_key(role, role) for role in ROLES}
    expired = await nodes.create_key("expired", "admin", expires_in_ms=1_000)
    revoked = await nodes.create_key("revoked", "admin")
    await nodes.revoke("revoked")
    await asyncio.sleep(1)
    allowed = [role for role in ROLES if re.fullmatch(GRANTED[role], endpoint.id)]
    state = nodes.nodes["a"].group.state
    before = state.digest()

    rejected = dict.fromkeys((None, "tb_wrong", expired, revoked), 401)
    rejected |= {keys[role]: 403 for role in ROLES if role not in allowed}
    for key, status in rejected.items():
        reply = await nodes.ask(key, *request)
        assert reply.status == (200 if endpoint.id in PUBLIC else status), (key, reply)
        assert ("WWW-Authenticate" in reply.response.headers) == (reply.status == 401)
        assert key is None or key.encode() not in reply.response.body
    assert state.digest() == before

    for key in (*(keys[role] for role in allowed), ADMIN):
        assert (await nodes.ask(key, *request)).status not in (401, 403)
    documented = build_once()["paths"][endpoint.path][endpoint.method.lower()]["security"]
    expected = [] if endpoint.id in PUBLIC else allowed
    if endpoint.id == "searchExecutions":  # see `test_auth_result_ids.py`
        expected = ["submit", *expected]
    assert [role for one in documented for role in one.get("apiKey", ())] == expected


async def foreign_state(nodes):
    lists = ("/v1/jobs", "/v1/executions", "/v1/dead", "/v1/queues", "/v1/workflows")
    pages = [await nodes.admin("GET", target) for target in lists]
    return re.sub(r"'applied_index': \d+", "", repr(pages))


@each_endpoint
@virtual
async def test_api_key_for_another_queue_cannot_read_or_change_anything(endpoint):
    nodes = await AuthNodes().start()
    ids = await populate(nodes)
    key = await nodes.create_key("tenant", *ROLES, queues=["mine", "class", "classified-*"])
    before = await foreign_state(nodes)

    reply = await nodes.ask(key, *sample(endpoint, ids))
    assert await foreign_state(nodes) == before
    if reply.status == 403:
        assert endpoint.id not in HARMLESS | FILTERED
        return
    assert reply.status in (200, 404), reply
    text = await read_stream(reply) if reply.response.stream else reply.response.body
    assert SECRET.encode() not in text.replace(b'"classified-*"', b"")  # the key's own pattern
    if endpoint.id in HARMLESS | FILTERED:
        return
    # Anything else must look exactly like a request for objects that do not exist.
    missing = {"job_id": "999999", "worker": "nobody", "name": "nowhere", "request_id": "claim-9"}
    missing |= {"execution_id": "999998-1", "dead": "999997-1", "workflow_id": "wf-999996"}
    missing |= {"task": "unheard", "bulk_id": "999995", "delayed": "999994-1"}
    assert sample(endpoint, ids | missing) != sample(endpoint, ids) or "Matching" in endpoint.id
    other = await nodes.ask(key, *sample(endpoint, ids | missing))
    expected = other.response.body.decode()
    for name, value in missing.items():
        expected = expected.replace(value, ids[name])
    assert (reply.status, text.decode()) == (other.status, expected)


@each_endpoint
@virtual
async def test_queue_limited_api_key_has_full_use_of_its_own_queue(endpoint):
    """This also shows that the samples above are valid, and would have had an effect."""
    nodes = await AuthNodes().start()
    ids = await populate(nodes)
    key = await nodes.create_key("owner", "admin", queues=["mine", "class*", "limit:class*"])
    reply = await nodes.ask(key, *sample(endpoint, ids))
    if endpoint.permission.cluster_wide:
        assert reply.status == 403
    else:
        assert reply.status in (200, 201, 202), reply
        text = await read_stream(reply) if reply.response.stream else reply.response.body
        assert b'"unknown"' not in text or endpoint.id == "getDescription"
        sign = b'"schedules":1' if endpoint.id == "forecastSchedules" else SECRET.encode()
        assert sign in text or endpoint.id not in FILTERED - {"getStatistics"}


NOT_AUDITED = (
    "heartbeatExecutions?|(describe|remove)Worker"  # they only say whether a worker is alive
    # These only read:
    "|preview(Task|Schedule|Bulk|Erase)|check(Schedules|Declarations|Waits)|findUnusedValues"
    "|findTaskSchedules"
)
"""Every other endpoint but a GET must be audited."""
ONLY_FOR_PEOPLE = (
    "createJobs?|enqueueTask|createWorkflow|(send|release)OutboxRows"  # they enqueue
    "|claimExecutions|withdrawClaims?|(start|complete|fail|release)Executions?"
    "|(checkpoint|suspend|decline)Executions|useStore|declareTasks"  # workers' own
)
CALLERS = [
    pytest.param(endpoint, caller, id=f"{endpoint.id}-{caller}")
    for endpoint in ENDPOINTS
    for caller in ("owner", PERSON)
    if caller == "owner" or re.fullmatch(ONLY_FOR_PEOPLE, endpoint.id)
]
UNDONE_FIRST = {
    "resume(Job|Execution|Queue|Cluster)": "pause",
    "resumeWorker": "quiet",
    "resumeVersion": "drain",
}
"""What has to happen before the sample changes something."""
CHANGES = {
    "(put|update)Queue|updateLimit": {"max_concurrency": 7},
    "send(Message|Request)": {"message_id": "m"},
    "declareQueues": {"queues": [{"queue": "q", "app": "a", "limits": {"max_concurrency": 1}}]},
    "putNotificationRule": {"job": {"queue": "other"}},
    "declareTasks": {
        "tasks": [{"name": "new", "queue": "q", "fingerprint": "1", "definition": {}}]
    },
    "createApiKey": {"name": "new", "roles": ["read"]},
    "transferLeadership": {"name": "a"},
}
"""What a sample's body needs in order to change something."""
UNCHANGED = {"repairTime", "addMember", "moveMember", "removeMember"}
"""These need other clusters; see `test_member_routes.py` and `test_audit_log.py`."""
NEVER_A_REPEAT = {"takeBackup", "takeSnapshot", "recordNodeAction"}


async def changing_sample(nodes, endpoint):
    ids = await populate(nodes)
    if endpoint.id == "cancelWorkflow":
        ids |= await nodes.admin("POST", "/v1/workflows", {"steps": {"a": {"queue": SECRET}}})
    elif re.match("(claim|start|decline)Execution", endpoint.id):
        await nodes.admin(
            "POST", "/v1/jobs/batch", {"jobs": [{"queue": SECRET, "task": "bill"}] * 2}
        )
        claim = {"queue": SECRET, "worker": "w", "max_executions": 1}
        ids |= (await nodes.admin("POST", "/v1/claims", claim))["executions"][0]
    elif endpoint.id == "revokeApiKey":
        await nodes.create_key(ids["name"], "read")
    elif endpoint.id == "resetStores":
        use = next(each for each in ENDPOINTS if each.id == "useStore")
        await nodes.admin(*sample(use, ids))
    elif endpoint.id == "stopBulk":
        for _ in range(3):
            await nodes.admin("POST", "/v1/jobs/batch", {"jobs": [{"queue": "many"}] * 1_000})
        cancel = {"action": "cancel", "filter": {"queue": "many"}}
        ids |= await nodes.admin("POST", "/v1/bulk", cancel)
    method, path, body = sample(endpoint, ids)
    for pattern, verb in UNDONE_FIRST.items():
        if re.fullmatch(pattern, endpoint.id):
            await nodes.admin(method, path.replace("resume", verb))
    if endpoint.id == "unskip":
        await nodes.admin(method, path.replace("unskip", "skip"))
    for pattern, fields in CHANGES.items():
        if re.fullmatch(pattern, endpoint.id):
            body |= fields
    return method, path, body


@pytest.mark.parametrize(("endpoint", "caller"), CALLERS)
@virtual
async def test_every_endpoint_that_changes_something_is_audited(endpoint, caller, tmp_path):
    is_audited = endpoint.method != "GET" and not re.fullmatch(NOT_AUDITED, endpoint.id)
    assert (endpoint.audit_rule is not None) == is_audited
    if endpoint.method == "GET":
        return
    nodes = AuthNodes()
    token = nodes.with_person(tmp_path) if caller == PERSON else None
    await nodes.start()
    key = token or await nodes.create_key(caller, "admin")
    is_audited = is_audited and (token or not re.fullmatch(ONLY_FOR_PEOPLE, endpoint.id))
    request = await changing_sample(nodes, endpoint)
    reply = await nodes.ask(key, *request, timeball_request_id="once")
    if endpoint.id not in NEVER_A_REPEAT:
        await nodes.ask(key, *request, timeball_request_id="once")
    entries = (await nodes.admin("GET", f"/v1/audit?actor={caller}"))["entries"]
    action = "takeBackup" if endpoint.id == "recordNodeAction" else endpoint.id
    expected = [action] if is_audited and endpoint.id not in UNCHANGED else []
    assert [entry["action"] for entry in entries] == expected, reply
