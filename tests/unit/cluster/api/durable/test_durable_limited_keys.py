"""A parent in the queue `a` and its child in `payments`, as a key for `a` sees and uses them."""

import asyncio
import re

import pytest

from support.archive.durable_runs import Run
from support.auth_nodes import ADMIN, read_stream, sample
from support.raft_harness import virtual
from timeball.client import ChildFailed, Failure, NewJob, Retry
from timeball.cluster.api.routes import ENDPOINTS
from timeball.cluster.state.schema.operations import Scoped, StepBulk

OTHER = "payments"
"""The other queue. Its jobs' results and errors contain this text too."""
ONCE = {"retry": Retry(1)}
KINDS = ["job", "step", "run", "scheduled step"]


async def start(history_nodes, **options):
    nodes = history_nodes(**options)
    admin = await nodes.ready()
    key = await nodes.create_key("tenant", "admin", queues=["a", "a2"])
    return nodes, admin, nodes.client(key=key), key


async def call(parent, name="charge", queue=OTHER):
    written = await parent.write(name, "call", job=NewJob(queue=queue, **ONCE))
    return written.checkpoint.child_id


async def call_and_fail(parent, name="charge", queue=OTHER):
    await call(parent, name, queue)
    child = await Run.claim(parent.client, queue)
    await parent.client.fail([Failure(*child.hold, f"{queue}Error", f"{queue} declined")])
    return child.id


async def start_parent(nodes, kind):
    """Return a leased execution in `a`, and the path of the job or workflow that it belongs to."""
    job = {"queue": "a", "retry": {"max_attempts": 1}}
    if kind == "job":
        path = f"/v1/jobs/{(await nodes.admin('POST', '/v1/jobs', job))['job_id']}"
    elif kind == "step":
        created = await nodes.admin("POST", "/v1/workflows", {"steps": {"s": job}})
        path = f"/v1/workflows/{created['workflow_id']}"
    else:
        schedule = {"type": "every", "interval_ms": 10**10, "overlap": "cancel_running"}
        body = {"schedule": schedule} | (
            job if kind == "run" else {"queue": "a", "steps": {"s": job}}
        )
        path = f"/v1/jobs/{(await nodes.admin('PUT', '/v1/jobs/by-name/a.n', body))['job_id']}"
        await nodes.admin("POST", f"{path}/trigger", {})
    return await Run.claim(nodes.client(), "a"), path


async def states(admin, *ids):
    await asyncio.sleep(0.5)
    return [(await admin.execution(one)).state for one in ids]


async def bulk(client, action, queue, **options):
    await client.wait_for_bulk((await client.start_bulk(action, queue=queue, **options)).bulk_id)


CANCELS = [(kind, "cancel") for kind in KINDS]
CANCELS += [("job", "delete"), ("job", "bulk"), ("run", "trigger"), ("scheduled step", "trigger")]


@pytest.mark.parametrize(("kind", "route"), CANCELS)
@pytest.mark.parametrize("limited", [True, False])
@virtual
async def test_a_cancel_reaches_only_descendants_in_the_queues_of_its_key(
    history_nodes, kind, route, limited
):
    nodes, admin, _, key = await start(history_nodes, keep=50)
    key = key if limited else ADMIN
    parent, path = await start_parent(nodes, kind)
    child, own = await call(parent), await call(parent, "own", "a2")
    own_run = await Run.claim(admin, "a2")
    grandchild = await call(own_run)
    await own_run.suspend("charge")
    await parent.suspend("charge")

    if route == "bulk":
        await bulk(nodes.client(key=key), "cancel", "a")
    else:
        request = ("DELETE", path) if route == "delete" else ("POST", f"{path}/{route}")
        assert (await nodes.ask(key, *request)).status < 300

    assert await states(admin, parent.id, own) == ["cancelled"] * 2
    assert await states(admin, child, grandchild) == ["scheduled" if limited else "cancelled"] * 2


@virtual
async def test_children_called_around_a_limited_cancel_go_on_after_a_restart(history_nodes):
    nodes, admin, tenant, _ = await start(history_nodes, keep=50)
    first, second = [await Run.start(admin, "a") for _ in range(2)]
    before, _ = await asyncio.gather(call(first), tenant.cancel(first.delivery.job_id))
    await tenant.cancel(second.delivery.job_id)
    await nodes.snapshot("a")
    await nodes.restart()
    after, own = await call(second), await call(second, "own", "a")
    for parent in (first, second):
        await parent.suspend("charge")
    assert await states(admin, first.id, second.id, own) == ["cancelled"] * 3
    assert await states(admin, before, after) == ["scheduled"] * 2


@pytest.mark.parametrize("route", ["job", "workflow"])
@virtual
async def test_a_workflow_that_has_grown_into_another_queue_is_not_cancelled(history_nodes, route):
    nodes, admin, _, key = await start(history_nodes, keep=50)
    step, path = await start_parent(nodes, "scheduled step" if route == "job" else "step")
    grow = {"token": step.delivery.token, "steps": {"more": {"queue": OTHER}}}
    await asyncio.gather(
        nodes.admin("POST", f"/v1/executions/{step.id}/complete", grow),
        nodes.ask(key, "POST", f"{path}/cancel"),
    )
    await asyncio.sleep(0.5)
    assert (await admin.queue(OTHER)).scheduled == 1


REPLAYS = [
    ("job", route, keep) for route in ("id", "matching", "bulk", "checkpoint") for keep in (0, 50)
]
REPLAYS += [("run", "id", 0), ("step", "retry", 1), ("step", "retry", 50)]
REPLAYS += [("scheduled step", "matching", 50)]


@pytest.mark.parametrize(("kind", "route", "keep"), REPLAYS)
@virtual
async def test_a_limited_replay_leaves_a_child_in_another_queue_alone(
    history_nodes, kind, route, keep
):
    nodes, admin, tenant, key = await start(history_nodes, keep=keep)
    parent, path = await start_parent(nodes, kind)
    await call(parent, "own", "a2")
    child = await call_and_fail(parent)
    own = await Run.claim(admin, "a2")
    await own.fail()
    await parent.fail()

    if route == "bulk":
        await bulk(tenant, "retry", "a")
    elif route == "checkpoint":
        [result] = await tenant.replay([parent.id], from_checkpoint="own")
        assert (result.status, await states(admin, parent.id)) == ("not_dead", ["dead"])
        return
    else:
        target, body = {
            "id": ("/v1/dead/replay", {"execution_ids": [parent.id]}),
            "matching": ("/v1/dead/replay-matching", {"queue": "a"}),
            "retry": (f"{path}/retry", None),
        }[route]
        reply = await nodes.ask(key, "POST", target, body)
    assert await states(admin, child) == ["dead"]
    assert route == "bulk" or "call 'charge' stays failed" in repr(reply.body)
    assert await states(admin, parent.id, own.id) == ["scheduled"] * 2

    again = await Run.claim(admin, "a")
    assert again.stored["charge"].status == "failed"
    if kind == "job":
        await again.fail()
        await admin.replay([parent.id])
        assert await states(admin, child) == ["scheduled"]


@pytest.mark.parametrize("keep", [0, 50])
@virtual
async def test_a_child_that_was_moved_belongs_to_its_new_queue(history_nodes, keep):
    _, admin, tenant, _ = await start(history_nodes, keep=keep)
    parent = await Run.start(admin, "a")
    await call(parent, queue="a2")
    await parent.suspend("charge")
    await bulk(admin, "move", "a2", to_queue=OTHER)
    await (await Run.claim(admin, OTHER)).complete(OTHER)
    assert [one.value async for one in tenant.checkpoints(parent.id)] == [None]
    assert (await Run.claim(tenant, "a")).stored["charge"].value == OTHER, "its worker called it"


@virtual
async def test_a_job_that_is_moved_during_a_limited_request_is_left_alone(history_nodes):
    nodes, admin, _, key = await start(history_nodes)
    job = await admin.create(queue="a")
    group = nodes.nodes["a"].group
    group._bulk.stop()
    group._bulk.check = lambda: None  # the test takes the step
    action = int((await admin.start_bulk("move", queue="a", to_queue=OTHER)).bulk_id)
    [execution] = group.state.executions_of(group.state.job(int(job.job_id)))
    move = StepBulk(action, 0, None, executions=[(execution.job.id, execution.nominal_ms)])
    objection = group.commit._objection

    def move_first(operation):
        if isinstance(operation, Scoped):  # the handler has already checked the job's queue
            group.commit.propose(move)
        return objection(operation)

    group.commit._objection = move_first
    reply = await nodes.ask(key, "POST", f"/v1/jobs/{job.job_id}/cancel", node="a")
    assert (reply.status, (await admin.queue(OTHER)).scheduled) == (404, 1)


@pytest.mark.parametrize("keep", [0, 50])
@virtual
async def test_a_worker_resumes_only_the_calls_that_its_key_could_make(history_nodes, keep):
    nodes, admin, tenant, _ = await start(history_nodes, keep=keep)
    both = nodes.client(key=await nodes.create_key("both", "work", queues=["a", OTHER]))
    parent = await Run.start(admin, "a")
    await call_and_fail(parent, "own", "a2")
    await call_and_fail(parent)
    await parent.suspend("charge")

    run = await Run.claim(tenant, "a")
    assert list(run.stored) == ["own"]
    for queue in ("a", OTHER):
        result = await run.write("charge", "call", job=NewJob(queue=queue))
        assert (result.verdict, result.status, result.checkpoint) == ("refused", 403, None)
    await run.suspend("charge")
    assert (await Run.claim(both, "a")).stored["charge"].error.message == f"{OTHER} declined"


@pytest.mark.parametrize("queue", ["a", OTHER])
@virtual
async def test_an_uncaught_failure_repeats_only_an_error_of_its_own_queue(history_nodes, queue):
    _, admin, _, _ = await start(history_nodes)
    parent = await Run.start(admin, "a")
    child = await call_and_fail(parent, queue=queue)
    polled = (await parent.write("charge", "call", job=NewJob(queue=queue))).checkpoint
    await parent.suspend("charge")
    for stored in (polled, (await Run.claim(admin, "a")).stored["charge"]):
        error = ChildFailed("charge", stored.child_id, stored.error)
        assert (error.execution_id, error.message) == (child, f"{queue} declined")
        assert [text in str(error) for text in (child, queue + "Error")] == [queue == "a"] * 2


@pytest.mark.parametrize("keep", [0, 50])
@virtual
async def test_no_route_shows_or_changes_a_relative_in_another_queue(history_nodes, keep):
    nodes, admin, _, key = await start(history_nodes, keep=keep)
    stranger = await Run.start(admin, OTHER)
    await call(stranger, queue="a")
    await stranger.suspend("charge")
    own, hidden = [await Run.claim(admin, "a")], [stranger.id]
    own += [(await start_parent(nodes, kind))[0] for kind in ("job", "step", "run", "job")]
    for parent in own:
        hidden.append(await call(parent, "paid"))
        await (await Run.claim(admin, OTHER)).complete(OTHER)
        hidden.append(await call_and_fail(parent))
    hidden += [await call(parent, "pending", f"{OTHER}.slow") for parent in own[:4]]
    for parent in own[:4]:
        await parent.suspend("pending")
    await own[4].fail()
    workflow_id = (await admin.execution(own[2].id)).workflow_id
    secrets = [OTHER, *[one.partition("-")[0] for one in hidden]]
    before = [await admin.execution(one) for one in hidden[1:]]

    shown = []
    for endpoint in sorted(ENDPOINTS, key=lambda one: (one.method != "GET", "ancel" in one.id)):
        for run in own if "{" in endpoint.path else own[4:]:
            ids = {"execution_id": run.id, "job_id": run.delivery.job_id, "queue": "a"}
            ids |= {"workflow_id": workflow_id, "name": "a.n", "worker": "w", "dead": run.id}
            method, target, body = sample(endpoint, ids | {"token": 1, "request_id": "r"})
            reply = await nodes.ask(key, method, target, body)
            text = await read_stream(reply) if reply.response.stream else reply.response.body
            shown.append(text := text.decode())
            if endpoint.id != "getDescription":
                assert not re.findall(rf"\b(?:{'|'.join(secrets)})", text), (endpoint.id, text)
    assert any('"name":"charge"' in text for text in shown)
    assert await states(admin, own[1].id) == ["cancelled"]
    assert [await admin.execution(one) for one in hidden[1:]] == before
