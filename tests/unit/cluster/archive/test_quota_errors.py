"""A refusal for a queue's quota names the queue, whichever request is refused."""

from support.auth_nodes import ADMIN
from support.raft_harness import virtual

MAIL, OTHER = {"queue": "mail"}, {"queue": "other"}
HOURLY = MAIL | {"schedule": {"type": "every", "interval_ms": 3_600_000}}


@virtual
async def test_a_refusal_for_the_byte_quota_names_the_queue(history_nodes):
    nodes = history_nodes()
    await nodes.ready()
    await nodes.serving()
    dead = await nodes.run(10, error="Boom")
    recurring = await nodes.admin("POST", "/v1/jobs", HOURLY)
    await nodes.admin("POST", "/v1/jobs", OTHER)
    await nodes.admin("PATCH", "/v1/queues/mail", {"max_bytes": 1})
    steps = {"steps": {"a": OTHER, "b": MAIL}}
    named = "queue 'mail' has reached its quota"
    for method, path, body in [
        ("POST", "/v1/jobs", MAIL),
        ("PUT", "/v1/jobs/by-name/hourly", HOURLY),
        ("POST", f"/v1/jobs/{recurring['job_id']}/trigger", {}),
        ("POST", "/v1/workflows", steps),
        ("POST", "/v1/dead/replay", {"execution_ids": dead[-1:]}),
    ]:
        reply = await nodes.ask(ADMIN, method, path, body)
        assert reply.body["detail"].startswith(named), (path, reply.body)
    batch = await nodes.admin("POST", "/v1/jobs/batch", {"jobs": [MAIL]})
    assert batch["results"][0]["problem"]["detail"].startswith(named)

    await nodes.admin("PATCH", "/v1/queues/other", {"max_pending": 100})
    reply = await nodes.ask(ADMIN, "POST", "/v1/workflows", steps)
    assert reply.body["detail"].startswith("one of the queues 'mail', 'other' has reached")
