"""Who gets a job's sensitive arguments, and what an edit keeps of them."""

from functools import partial

import pytest

from support.auth_nodes import ADMIN, HOURLY, AuthNodes
from support.raft_harness import virtual
from timeball.client import App, Every, InvalidRequest, PermissionDenied
from timeball.client.api.current import working_with
from timeball.cluster.api.endpoints.jobs import PREFER_SENSITIVE
from timeball.cluster.api.routes import ENDPOINTS

CARD, OTHER = "4242424242424242", "5555555555554444"
CALL = {"task": "charge", "args": {"order": 7, "card": CARD}, "sensitive": ["card"]}
KEYS = {"concurrency_key": f"card:{CARD}", "partition_key": "eu", "tags": [f"card:{CARD}", "shop"]}


@virtual
async def test_client_gets_the_values_only_on_request_and_not_with_the_role_read():
    nodes = await AuthNodes().start()
    job_id = (
        await nodes.client().put_job("renew", payload=CALL, schedule=Every(interval_ms=10**7))
    ).job_id
    for role in ("submit", "read", "operate", "admin"):
        client = nodes.client(await nodes.create_key(role, role))
        for read, name in ((client.job, job_id), (client.job_by_name, "renew")):
            assert (await read(name)).payload["args"] == {"order": 7, "card": "***"}
            if role == "read":
                with pytest.raises(PermissionDenied, match="needs the role submit or operate"):
                    await read(name, show_sensitive=True)
            else:
                assert (await read(name, show_sensitive=True)).payload == CALL
    actors = {each.actor async for each in nodes.client().audit_log(action="reveal")}
    assert actors == {"submit", "operate", "admin"}


@virtual
async def test_role_read_can_ask_for_a_job_without_secrets():
    nodes = await AuthNodes().start()
    job = await nodes.client().create(payload={"task": "charge", "args": {"order": 7}})
    reader = nodes.client(await nodes.create_key("prometheus", "read"))
    assert (await reader.job(job.job_id, show_sensitive=True)).payload["args"] == {"order": 7}


@virtual
async def test_schedule_of_a_task_has_its_values_except_for_the_role_read():
    @App("shop").task(sensitive=["card"])
    def renew(card: int) -> None: ...

    nodes = await AuthNodes().start()
    with working_with(nodes.client()):
        await renew.aput_schedule("ann", Every(interval_ms=10**7), int(CARD))
    for role, card in (("submit", int(CARD)), ("read", "***")):
        with working_with(nodes.client(await nodes.create_key(role, role))):
            assert (await renew.aget_schedule("ann")).args == {"card": card}


@pytest.mark.parametrize("sign", [{"user_agent": "timeball-python"}, {"timeball_hops": "1"}])
@virtual
async def test_no_other_header_reveals_the_arguments(sign):
    nodes = await AuthNodes().start()
    job = await nodes.admin("POST", "/v1/jobs", {"payload": CALL})
    for path in (f"/v1/jobs/{job['job_id']}", f"/v1/executions/{job['execution_id']}/delivery"):
        assert CARD not in repr(await nodes.admin("GET", path, **sign))
        assert CARD in repr(await nodes.admin("GET", path, prefer="sensitive=shown", **sign))


@virtual
async def test_masked_value_is_not_written_back():
    client = (await AuthNodes().start()).client()
    call = CALL | {"headers": {"token": CARD}}
    job_id = (await client.put_job("renew", payload=call, schedule=Every(interval_ms=10**7))).job_id
    masked = (await client.job(job_id)).payload
    without_list = {"task": "charge", "args": masked["args"]}
    for payload in (masked, without_list, masked | {"args": CALL["args"]}):
        with pytest.raises(InvalidRequest, match="is the mask of"):
            await client.update_job(job_id, payload=payload)
        with pytest.raises(InvalidRequest, match="is the mask of"):
            await client.rerun(job_id, payload=payload)
    for payload in (masked, CALL | {"args": "***"}):
        with pytest.raises(InvalidRequest, match="is the mask of"):
            await client.create(payload=payload)
    assert (await client.job(job_id, show_sensitive=True)).payload == call


@pytest.mark.parametrize("task", ["charge", "renamed"])
@pytest.mark.parametrize("how", ["update", "rerun", "put"])
@virtual
async def test_masked_arguments_are_not_written_back_without_their_list(how, task):
    client = (await AuthNodes().start()).client()
    job_id = (await client.put_job("renew", payload=CALL, schedule=Every(interval_ms=10**7))).job_id
    write = {
        "update": partial(client.update_job, job_id),
        "rerun": partial(client.rerun, job_id),
        "put": partial(client.put_job, "renew", schedule=Every(interval_ms=10**7)),
    }[how]
    with pytest.raises(InvalidRequest, match="is the mask of"):
        await write(payload={"task": task, "args": (await client.job(job_id)).payload["args"]})
    # Only a sensitive argument cannot have this value.
    await write(payload={"task": task, "args": {"order": "***", "card": OTHER}})


@virtual
async def test_argument_stays_sensitive_when_its_job_gets_another_task():
    client = (await AuthNodes().start()).client()
    job_id = (await client.put_job("renew", payload=CALL, schedule=Every(interval_ms=10**7))).job_id
    await client.update_job(job_id, payload={"task": "renamed", "args": CALL["args"]})
    assert (await client.job(job_id)).payload["args"] == {"order": 7, "card": "***"}


@virtual
async def test_reason_of_a_decline_is_masked():
    nodes = await AuthNodes().start()
    await nodes.client().create(queue="q", payload=CALL)
    (lease,) = (await nodes.client().claim(queue="q", worker="raw", wait_ms=1_000)).executions
    item = {"execution_id": lease.execution_id, "token": lease.token, "code": "c", "wait_ms": 10**5}
    item["message"] = f"card: expected a number, got {CARD}"
    await nodes.admin("POST", "/v1/executions/decline", {"items": [item]})
    shown = repr(await nodes.admin("GET", f"/v1/executions/{lease.execution_id}"))
    assert "expected a number, got ***" in shown
    assert CARD not in shown


async def edited(nodes, how, args):
    """Return the id of a job that had `CALL` and `KEYS`, after an edit of its arguments."""
    job = {"payload": CALL, "schedule": HOURLY, **KEYS}
    job_id = (await nodes.admin("PUT", "/v1/jobs/by-name/renew", job))["job_id"]
    if how == "rerun":
        return (await nodes.client().rerun(job_id, args)).job_id
    await nodes.client().update_job(job_id, payload={"task": "charge", "args": CALL["args"] | args})
    return job_id


@pytest.mark.parametrize("how", ["rerun", "update"])
@virtual
async def test_former_value_is_hidden_after_an_edit(how):
    nodes = await AuthNodes().start()
    job_id = await edited(nodes, how, {"card": OTHER})
    view = await nodes.client().job(job_id)
    assert view.payload["args"] == {"order": 7, "card": "***"}
    assert (view.concurrency_key, view.partition_key) == ("***", "eu")
    assert view.tags == ("card:***", "shop")
    whole = await nodes.client().job(job_id, show_sensitive=True)
    assert (whole.payload["args"]["card"], whole.concurrency_key) == (OTHER, f"card:{CARD}")


@virtual
async def test_former_value_is_hidden_after_a_put_that_repeats_its_keys():
    client = (await AuthNodes().start()).client()
    put = partial(client.put_job, "renew", schedule=Every(interval_ms=10**7), **KEYS)
    job_id = (await put(payload=CALL)).job_id
    assert (await put(payload=CALL)).status == "unchanged"
    for status in ("changed", "unchanged"):
        assert (await put(payload=CALL | {"args": {"card": OTHER}})).status == status
        view = await client.job(job_id)
        assert (view.concurrency_key, view.partition_key) == ("***", "eu")
        assert CARD not in repr(view)
    assert (await client.job(job_id, show_sensitive=True)).concurrency_key == f"card:{CARD}"


@pytest.mark.parametrize("how", ["rerun", "update"])
@virtual
async def test_edit_that_keeps_the_value_keeps_its_keys_and_tags(how):
    nodes = await AuthNodes().start()
    job_id = await edited(nodes, how, {"order": 8})
    assert (await nodes.client().job(job_id)).concurrency_key == "card:***"
    whole = await nodes.client().job(job_id, show_sensitive=True)
    assert whole.payload == CALL | {"args": {"order": 8, "card": CARD}}
    assert (whole.concurrency_key, list(whole.tags)) == (KEYS["concurrency_key"], KEYS["tags"])


@virtual
async def test_notification_rule_masks_an_argument_and_keeps_it_when_it_is_put_again():
    nodes = await AuthNodes().start()
    task = {"name": "page", "queue": "q", "fingerprint": "1"}
    await nodes.admin(
        "POST", "/v1/tasks", {"tasks": [task | {"definition": {"sensitive": ["card"]}}]}
    )
    job = {"task": "page", "queue": "q", "args": CALL["args"]}
    path, rule = "/v1/notification-rules/dead", {"condition": {"kind": "job_died"}}
    await nodes.admin("PUT", path, rule | {"job": job})
    (listed,) = (await nodes.admin("GET", "/v1/notification-rules"))["rules"]
    assert listed["job"]["args"] == {"order": 7, "card": "***"}
    assert (await nodes.admin("PUT", path, rule | {"job": listed["job"]}))["status"] == "unchanged"
    other = await nodes.ask(ADMIN, "PUT", path, rule | {"job": listed["job"] | {"task": "other"}})
    assert other.status == 400


def test_follower_serves_a_masked_read_itself():
    """The leader takes a forwarded read without a preference for a request of the values."""
    revealing = [each for each in ENDPOINTS if PREFER_SENSITIVE in each.parameters]
    assert {(each.kind, each.prefers_leader) for each in revealing} == {("read", False)}
