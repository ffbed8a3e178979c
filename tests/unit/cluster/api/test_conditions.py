"""Writes that name what their sender has seen, on whole nodes in virtual time."""

import asyncio
import itertools
import random

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual

RACES = itertools.count()


class Cluster(AuthNodes):
    async def claim(self, wait_ms=1_000):
        body = {"queue": "default", "worker": "w", "wait_ms": wait_ms, "max_executions": 100}
        return (await self.admin("POST", "/v1/claims", body))["executions"]

    async def report(self, verb, lease, **fields):
        item = {"execution_id": lease["execution_id"], "token": lease["token"], **fields}
        return await self.admin("POST", f"/v1/executions/{verb}", {"items": [item]})

    async def race(self, method, target, bodies, **headers):
        """Send requests at once, and return the body of the only one that is accepted."""
        race = next(RACES)

        def send(number):
            request_id = f"{race}-{number}"
            body = bodies[number]
            return self.ask(ADMIN, method, target, body, timeball_request_id=request_id, **headers)

        replies = await asyncio.gather(*map(send, range(len(bodies))))
        [winner] = [number for number, reply in enumerate(replies) if reply.status != 412]
        assert replies[winner].status < 300, replies[winner]
        assert (await send(winner)).status < 300, "a repeat does not conflict with its own effect"
        return bodies[winner]


@virtual
async def test_only_one_of_several_changes_to_the_same_version_of_a_limit_is_accepted():
    cluster = await Cluster().start()
    path = "/v1/limits/api"
    await cluster.admin("PATCH", path, {"max_concurrency": 1})
    for key in (None, "acme"):
        target = f"{path}?key={key}" if key else path
        seen = await cluster.admin("GET", target)
        bodies = [{"key": key, "max_concurrency": places} for places in (11, 12, 13)]
        won = await cluster.race("PATCH", path, bodies, if_match=f'"{seen["version"]}"')
        assert (await cluster.admin("GET", target))["max_concurrency"] == won["max_concurrency"]
        await cluster.admin("PATCH", path, {"max_concurrency": 1})


@virtual
async def test_retry_preview_lists_exactly_the_steps_that_a_retry_reopens():
    cluster = await Cluster().start()
    kinds = set()
    for seed in range(25):
        draw = random.Random(seed)
        steps = {}
        for name in "abcdef":
            after = [parent for parent in steps if draw.random() < 0.3]
            when = draw.choice(["success", "always", "failure"]) if after else "success"
            steps[name] = {"after": after, "when": when}
        created = await cluster.admin("POST", "/v1/workflows", {"steps": steps})
        path = f"/v1/workflows/{created['workflow_id']}"
        cancelled = []
        while leases := await cluster.claim(wait_ms=10):
            for lease in leases:
                chance = draw.random()
                if chance < 0.25:
                    await cluster.report("fail", lease, non_retryable=True)
                elif chance < 0.35:
                    await cluster.admin("POST", f"/v1/executions/{lease['execution_id']}/cancel")
                    await cluster.report("fail", lease)
                    cancelled.append(lease["step"]["name"])
                elif chance < 0.5:
                    await cluster.report("complete", lease, steps={"x": {}, "y": {"after": ["x"]}})
                else:
                    await cluster.report("complete", lease)
        before = (await cluster.admin("GET", path))["steps"]
        preview = await cluster.admin("GET", f"{path}/retry")
        listed = {kind: set(of["names"]) for kind, of in preview.items() if kind != "retries"}
        kinds |= {kind for kind, names in listed.items() if names}
        if not any(listed.values()):
            assert (await cluster.admin("POST", f"{path}/retry"))["status"] == "unchanged"
            continue
        await cluster.race("POST", f"{path}/retry", [{}, {}], if_match='"0"')
        after = (await cluster.admin("GET", path))["steps"]
        reopened = {name for name in before if after.get(name) != before[name]}
        assert reopened == set().union(*listed.values()), seed
        assert listed["repeated"] == {x for x in reopened if before[x]["state"] == "succeeded"}
        job_ids = {name: step.get("job_id") for name, step in after.items()}
        same_job = {x for x in reopened if job_ids.get(x) and job_ids[x] == before[x].get("job_id")}
        assert listed["retried"] == same_job, seed
        assert set(cancelled) <= listed["restarted"]
        await cluster.admin("POST", f"{path}/cancel", {"force": True})
    assert len(kinds) == 4


@virtual
async def test_pause_or_resume_of_a_schedule_does_not_undo_a_pause_that_was_not_seen():
    cluster = await Cluster().start()
    every = {"schedule": {"type": "every", "interval_ms": 60_000}}
    path = f"/v1/jobs/{(await cluster.admin('POST', '/v1/jobs', every))['job_id']}"

    async def pause():
        return (await cluster.admin("GET", path))["timetable"]["paused"]

    bodies = [{"reason": "a"}, {"reason": "b", "for_ms": 3_600_000}, {"reason": "c"}]
    won = await cluster.race("POST", f"{path}/pause", bodies, if_none_match="*")
    assert (await pause())["reason"] == won["reason"]
    seen = {"paused_since": (await pause())["since_at"]}
    await cluster.race("POST", f"{path}/resume", [seen, seen])
    await asyncio.sleep(1)
    await cluster.admin("POST", f"{path}/pause", {"reason": "again"})
    assert (await cluster.ask(ADMIN, "POST", f"{path}/resume", seen)).status == 412
    assert (await pause())["reason"] == "again"


@virtual
async def test_rule_is_created_replaced_or_deleted_only_as_it_was_seen():
    cluster = await Cluster().start()
    path = "/v1/notification-rules/ops"
    rules = [{"condition": {"kind": "job_died"}, "job": {"task": task}} for task in "abcde"]

    async def listed():
        return (await cluster.admin("GET", "/v1/notification-rules"))["rules"][0]

    await cluster.race("PUT", path, rules[:2], if_none_match="*")
    old = f'"{(await listed())["version"]}"'
    won = await cluster.race("PUT", path, rules[2:], if_match=old)
    assert (await listed())["job"]["task"] == won["job"]["task"]
    assert (await cluster.ask(ADMIN, "DELETE", path, if_match=old)).status == 412
    current = f'"{(await listed())["version"]}"'
    await cluster.admin("POST", f"{path}/test")
    await cluster.race("DELETE", path, [None, None], if_match=current)
    assert (await cluster.ask(ADMIN, "PUT", path, rules[0], if_match=current)).status == 412


@virtual
async def test_bulk_action_is_bounded_by_the_time_of_its_preview():
    cluster = await Cluster().start()
    for action in ("empty", "cancel"):
        selection = {"action": action, "filter": {"queue": action}}
        await cluster.admin("POST", "/v1/jobs", {"queue": action})
        counted_at = (await cluster.admin("POST", "/v1/bulk/preview", selection))["counted_at"]
        await asyncio.sleep(0.01)
        await cluster.admin("POST", "/v1/jobs", {"queue": action})
        started = await cluster.admin("POST", "/v1/bulk", selection | {"counted_at": counted_at})
        ended = await cluster.admin("GET", f"/v1/bulk/{started['bulk_id']}?wait_ms=5000")
        assert (ended["state"], ended["changed"]) == ("finished", 1)


@virtual
async def test_message_or_end_of_a_sleep_reaches_only_the_wait_that_it_names():
    cluster = await Cluster().start()
    run = (await cluster.admin("POST", "/v1/jobs", {}))["execution_id"]

    async def wait(name, **checkpoint):
        [lease] = await cluster.claim()
        await cluster.report("checkpoint", lease, name=name, **checkpoint)
        await cluster.report("suspend", lease, waiting_for=[name])
        [shown] = (await cluster.admin("GET", f"/v1/executions/{run}"))["waiting_for"]
        await asyncio.sleep(1)
        return f'"{shown["since_at"]}"'

    first = await wait("stage 1", kind="receive", message="ok")
    approvals = [{"execution_id": run, "name": "ok", "message_id": by} for by in "abc"]
    await cluster.race("POST", "/v1/messages", approvals[:2], if_match=first)
    second = await wait("stage 2", kind="receive", message="ok")
    for path in ("/v1/messages", "/v1/requests"):
        assert (await cluster.ask(ADMIN, "POST", path, approvals[2], if_match=first)).status == 412
    await cluster.admin("POST", "/v1/messages", approvals[2], if_match=second)
    nap = await wait("nap", kind="sleep", delay_ms=3_600_000)
    end = f"/v1/executions/{run}/end-sleep"
    assert (await cluster.ask(ADMIN, "POST", end, {"name": "nap"}, if_match=first)).status == 412
    await cluster.race("POST", end, [{"name": "nap"}] * 2, if_match=nap)
