"""Every endpoint is tried with every kind of key. A rejected request changes nothing."""

import asyncio
import functools
import json
import re

import msgspec
import pytest

from support.auth_nodes import (
    ADMIN,
    HOURLY,
    PERSON,
    AuthNodes,
    notification_rule,
    park,
    read_stream,
    sample,
)
from support.raft_harness import virtual
from timeball.client.messages import COMMAND_TASK, OWN_TASKS
from timeball.cluster.api.encoding.payloads import LARGE_BODY_BYTES
from timeball.cluster.api.openapi import build
from timeball.cluster.api.routes import ENDPOINTS
from timeball.cluster.http.messages import Request

ROLES = ("submit", "work", "read", "operate", "backup", "admin")
PUBLIC = {"getHealth", "getReadiness", "getInstance"}
GRANTED = {
    "submit": "(apply|declare|put)Schedules|(create|get|cancel|retry)Workflow|getWorkflowGraph|"
    "holdLimit|declareQueues|.*OutboxRows|sendMessage|list(Checkpoints|Messages)|"
    "(create|put|update|delete|cancel|pause|resume|trigger|rerun|backfill|explain)Job|skipNext"
    "|(pause|resume|continue)Execution|unskip|cancelExecution|runExecutionNow"
    "|sendRequest|getReply"
    "|listTasks|(enqueue|preview)Task|findTaskSchedules"
    "|readStream|checkSchedules|createJobs|getJob|getNamedJob|getExecution|previewSchedule"
    "|getWaitReason|listWaitReasons|checkWaits|getOtherFleet|preview(Retry|Backfill)"
    "|getStore|getCluster|getDescription|getIdentity",
    "work": "holdLimit|declareSchedules|listParents|(checkpoint|suspend|decline)Executions|"
    "declareTasks|getQueueSlots|"
    "claimExecutions|withdrawClaims?|(start|heartbeat|complete|fail|release)Executions?"
    "|(describe|remove)Worker|declareQueues|awaitCancellations|getStore|findUnusedValues|useStore"
    "|getCluster|getDescription|getIdentity",
    "read": "list(Schedules|Jobs|Executions|Dead|Queues|Checkpoints|Messages)"
    "|checkDeclarations|listTasks|listAudit|listVersions|listLimits|getLimit|listLimitKeys"
    "|findTaskSchedules|listWaitReasons|checkWaits|getOtherFleet|preview(Retry|Backfill)|listTenants"
    "|list(Blocked)?Workers|listWorkerExecutions|listWorkflows|getWorkflow|getWorkflowGraph|listParents"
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
    "|unskip|cancelExecution|runExecutionNow|goOn|retryParked"
    "|(hold|update)Limit|(pause|resume)Tenant"
)
HARMLESS = {"getCluster", "getIdentity", "getDescription", "previewSchedule", *PUBLIC}
"""Endpoints that name no queue, and that a key limited to queues may call."""
HARMLESS |= {"releaseOutboxRows", "reportOutboxRows", "getStore", "findUnusedValues"}
FILTERED = {"listSchedules", "listJobs", "listExecutions", "listDead", "listQueues", "followEvents"}
FILTERED |= {"searchExecutions", "completeNames", "getStatistics", "groupDead", "listFindings"}
FILTERED |= {"listBulk", "listWorkflows", "listWorkers", "listWorkerExecutions"}
FILTERED |= {"forecastSchedules"}
FILTERED |= {"listTasks", "listVersions", "listLimits", "listNotificationRules"}
FILTERED |= {"listAudit", "listTenants"}
SECRET = "classified"
"""Part of the name of the foreign queue, and of its payloads, workers and errors."""

build_once = functools.cache(build)
each_endpoint = pytest.mark.parametrize("endpoint", ENDPOINTS, ids=lambda endpoint: endpoint.id)


async def populate(nodes: AuthNodes) -> dict[str, str]:
    """Fill a queue with a dead letter, a lease and a recurring job, and return their ids."""
    job = {"queue": SECRET, "tenant": SECRET, "payload": SECRET, "retry": {"max_attempts": 1}}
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
    await nodes.admin("POST", "/v1/jobs", job)
    await nodes.admin("POST", f"/v1/tenants/{SECRET}-too/pause")
    return {
        "parked": await park(nodes, SECRET, SECRET),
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
    missing |= {"parked": "999993-1"}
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
    "reportOutboxRows|"  # it changes no state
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
    "resume(Job|Execution|Queue|Cluster|Tenant)": "pause",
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
NEVER_A_REPEAT = {"takeBackup", "takeSnapshot", "recordNodeAction", "holdLimit"}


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
    others = {"recordNodeAction": "takeBackup", "putSchedules": "putJob"}
    action = others.get(endpoint.id, endpoint.id)
    expected = [action] if is_audited and endpoint.id not in UNCHANGED else []
    assert [entry["action"] for entry in entries] == expected, reply


# --- Timeball's own tasks --------------------------------------------------------------------

ARGS = {"command": "id"}
PLAIN = {"queue": "q", "payload": {"task": "plain", "args": ARGS}}
OWNED = {"tags": ["managed-by:task:plain"], "schedule": HOURLY}
"""What makes a job the schedule of the task `plain`."""


def namings(task):
    """Return each way in which the definition of a job names a task."""
    call = {"task": task, "args": ARGS}
    return {
        "call": {"queue": "q", "payload": call},
        "call with other keys": {"queue": "q", "payload": call | {"headers": {"a": "b"}, "x": 1}},
        "field": {"queue": "q", "task": task, "payload": ARGS},
        "reaction": PLAIN | {"on_end": {"task": task, "queue": "q"}},
    }


def requests_that_define(job):
    """Return each request that carries the definition of a job, after the id of its endpoint."""
    put = job | {"schedule": HOURLY}
    flow = {"steps": {"a": job}}
    flow_put = flow | {"queue": "q", "schedule": HOURLY}
    message = {"idempotency_key": "k", "name": "m", "job": job}
    hold = {"execution_id": "$execution_id", "token": "$token"}
    declared = {"name": "q.new", "module": "m", "fingerprint": "1", "job": put}
    change = {"name": "new", "queue": "q", "owners": []}
    rows = [{"job": job}, {"workflow": flow}, {"message": message}]
    rows += [{"schedule": change | {"job": each}} for each in (put, flow_put)]
    requests = [
        ("createJob", job),
        ("createJobs", {"jobs": [PLAIN, job]}),
        ("createWorkflow", flow),
        ("sendMessage", message),
        ("sendRequest", message | {"message_id": "m"}),
        ("declareSchedules", {"jobs": [declared]}),
        ("checkpointExecutions", {"items": [hold | {"name": "c", "kind": "call", "job": job}]}),
    ]
    for each in (put, flow_put):
        requests.append(("putJob", each))
        requests.append(("applySchedules", {"jobs": [{"name": "new", "job": each}]}))
    if "task" in job["payload"]:  # the endpoint takes only calls of tasks
        of_task = {"task": job["payload"]["task"], "queue": "q", "name": "ann"}
        requests.append(("putSchedules", {"jobs": [put | {"of_task": of_task}]}))
    for row in rows:
        sent = {"rows": [row | {"key": "k" * 32}], "seen_index": 0}
        requests.append(("sendOutboxRows", sent))
    for follow_ups in ({"jobs": [job]}, flow):
        requests.append(("completeExecution", {"token": "$token"} | follow_ups))
        requests.append(("completeExecutions", {"items": [hold | follow_ups]}))
    if job.keys() == {"queue", "payload"}:
        requests += [(edit, {"payload": job["payload"]}) for edit in ("updateJob", "rerunJob")]
    return requests


def declaration(name, fingerprint="1", **definition):
    task = {"name": name, "queue": "q", "fingerprint": fingerprint, "definition": definition}
    return "declareTasks", {"tasks": [task], "force": True}


def requests_that_lead_to(task):
    """Return the series of requests that reach a task by declaring one, after its name."""
    call = ("enqueueTask", {"args": {}})
    reacting = declaration("plain", options={"on_end": {"task": task, "queue": "q"}})
    return [
        (task, [declaration(task), call]),
        ("plain", [declaration("plain", alias_of=task), call]),
        ("plain", [reacting, call]),
    ]


BY_ID = {endpoint.id: endpoint for endpoint in ENDPOINTS}
ONLY_CHECK = {"checkSchedules", "checkDeclarations", "previewTask"}
"""These take a definition, and create nothing."""
ADMINS_ONLY = {"putNotificationRule"}
NO_ADMIN = tuple(role for role in ROLES if role != "admin")


def defines_jobs(kind, seen):
    """Return whether a type, or one within it, has a job's payload or arguments."""
    if id(kind) in seen:
        return False
    seen.add(id(kind))
    fields = getattr(kind, "fields", ())
    inner = [field.type for field in fields] + list(getattr(kind, "types", ()))
    inner += [getattr(kind, name, None) for name in ("item_type", "value_type", "type")]
    names = {field.name for field in fields}
    return bool(names & {"payload", "args"}) or any(defines_jobs(x, seen) for x in inner if x)


def test_table_has_every_endpoint_that_takes_the_definition_of_a_job():
    found = {
        endpoint.id
        for endpoint in ENDPOINTS
        if endpoint.body and defines_jobs(msgspec.inspect.type_info(endpoint.body), set())
    }
    requests = requests_that_define(PLAIN)
    requests += [each for _, series in requests_that_lead_to("t") for each in series]
    assert found == {name for name, _ in requests} | ONLY_CHECK | ADMINS_ONLY


async def with_targets():
    """Start a node that has a schedule and a lease, and return it with their ids."""
    nodes = await AuthNodes().start()
    await nodes.admin("POST", "/v1/jobs", PLAIN)
    claim = {"queue": "q", "worker": "w", "lease_ms": 600_000}
    (lease,) = (await nodes.admin("POST", "/v1/claims", claim))["executions"]
    named = await nodes.admin("PUT", "/v1/jobs/by-name/old", {"queue": "q", "schedule": HOURLY})
    return nodes, lease | {"job_id": named["job_id"], "name": "new"}


async def send(nodes, key, name, body, ids):
    """Make a request. A text such as "$token" in its body stands for that item of `ids`."""
    endpoint = BY_ID[name]
    body = json.loads(re.sub(r'"\$(\w+)"', lambda x: json.dumps(ids[x[1]]), json.dumps(body)))
    return await nodes.ask(key, endpoint.method, endpoint.path.format(**ids), body)


async def has_job_of(nodes, task):
    """Return whether a job, a step or a reaction has the task."""
    await asyncio.sleep(1)  # schedules follow their tasks in the background
    jobs = (await nodes.admin("GET", "/v1/jobs"))["jobs"]
    return task in repr([await nodes.admin("GET", f"/v1/jobs/{job['job_id']}") for job in jobs])


async def try_every_role(task, requests, called=""):
    """Make the requests with each role, and check that only those of an admin have an effect."""
    nodes, ids = await with_targets()
    ids["task"] = called
    # The strongest key is first, because a refused completion ends the lease.
    strongest = await nodes.create_key("strongest", *NO_ADMIN)
    replies = [await send(nodes, strongest, *request, ids) for request in requests]
    assert any(b"needs the role admin" in each.response.body for each in replies), replies
    for role in NO_ADMIN:
        key = await nodes.create_key(role, role)
        for request in requests:
            await send(nodes, key, *request, ids)
    assert not await has_job_of(nodes, task), requests

    nodes, ids = await with_targets()
    key = await nodes.create_key("owner", "admin")
    replies = [await send(nodes, key, *request, ids | {"task": called}) for request in requests]
    assert await has_job_of(nodes, task), replies


@pytest.mark.parametrize(
    ("task", "naming"),
    sorted({(COMMAND_TASK, x) for x in namings("")} | {(x, "call") for x in OWN_TASKS}),
)
@virtual
async def test_only_an_admin_defines_a_job_of_an_own_task(task, naming):
    for request in requests_that_define(namings(task)[naming]):
        await try_every_role(task, [request])


@pytest.mark.parametrize("task", sorted(OWN_TASKS))
@virtual
async def test_only_an_admin_reaches_an_own_task_by_a_declared_name(task):
    for called, requests in requests_that_lead_to(task):
        await try_every_role(task, requests, called)


@virtual
async def test_own_task_is_recognised_in_every_encoding():
    nodes = await AuthNodes().start()
    key = await nodes.create_key("web", "submit")
    job = namings(COMMAND_TASK)["call"]
    large = {"payload": job["payload"] | {"padding": "x" * LARGE_BODY_BYTES}}
    bodies = [
        ("json", rb'{"payload": {"t\u0061sk": "timeball\u002ecommand", "args": {}}}'),
        ("json", b'{"payload": {"task": "plain", "args": {}, "task": "timeball.command"}}'),
        ("json", msgspec.json.encode(large)),
        ("msgpack", msgspec.msgpack.encode(job)),
        ("msgpack", msgspec.msgpack.encode(large)),
    ]
    for form, body in bodies:
        headers = {"authorization": f"Bearer {key}", "content-type": f"application/{form}"}
        request = Request("POST", "/v1/jobs", "", headers, body)
        assert (await nodes.nodes["a"].application.handle(request)).status == 403


@virtual
async def test_schedule_does_not_follow_a_declaration_to_an_own_task():
    nodes, ids = await with_targets()
    key = await nodes.create_key("strongest", *NO_ADMIN)
    own = {"task": COMMAND_TASK, "queue": "q", "name": "new"}
    requests = [
        declaration("plain"),
        ("putJob", PLAIN | OWNED | {"of_task": own | {"task": "plain"}}),
        # A task that stops being an alias takes over the schedules of the one that it stood for.
        declaration(COMMAND_TASK, alias_of="plain"),
        declaration(COMMAND_TASK, "2"),
        ("putJob", PLAIN | OWNED | {"of_task": own}),
    ]
    for request in requests:
        assert (await send(nodes, key, *request, ids)).status < 300
        assert not await has_job_of(nodes, COMMAND_TASK), request


@virtual
async def test_confirmed_schedule_cannot_record_an_own_task_for_a_later_rollback():
    nodes, ids = await with_targets()
    key = await nodes.create_key("strongest", *NO_ADMIN)
    for job, status in ((PLAIN, 200), (namings(COMMAND_TASK)["call"], 403)):
        request = dict(requests_that_define(job))["declareSchedules"]
        assert (await send(nodes, key, "declareSchedules", request, ids)).status == status


@pytest.mark.parametrize("naming", ["call", "reaction", "step"])
@virtual
async def test_admins_schedule_of_an_own_task_runs_for_others_but_does_not_change(naming):
    nodes = await AuthNodes().start()
    key = await nodes.create_key("strongest", *NO_ADMIN)
    jobs = namings(COMMAND_TASK)
    job = jobs.get(naming) or {"queue": "q", "steps": {"a": jobs["call"]}}
    named = await nodes.admin("PUT", "/v1/jobs/by-name/new", job | {"schedule": HOURLY})
    ids = named | {"name": "new"}
    often = {"schedule": HOURLY | {"interval_ms": 1_000}}
    other = {"queue": "q", "steps": {"a": PLAIN}} if naming == "step" else PLAIN
    changes = [("updateJob", often), ("putJob", other | often)]
    if naming != "step":
        changes.append(("rerunJob", {"args": {"command": "other"}}))
    for change in changes:
        assert (await send(nodes, key, *change, ids)).status == 403, change

    await asyncio.sleep(3_601)
    claim = {"queue": "q", "worker": "w"}
    (run,) = (await nodes.ask(key, "POST", "/v1/claims", claim)).body["executions"]
    assert run["payload"]["args"] == ARGS
    failure = {"token": run["token"], "non_retryable": True}
    allowed = [("failExecution", failure), ("triggerJob", {}), ("pauseJob", {})]
    if naming != "step":
        allowed += [("rerunJob", {}), ("continueExecution", {})]
    for request in (*allowed, ("cancelJob", {})):
        reply = await send(nodes, key, *request, ids | {"execution_id": run["execution_id"]})
        assert reply.status < 300, reply
