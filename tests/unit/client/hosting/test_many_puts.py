"""A put of a task's schedule is one request, and so are many of them."""

import asyncio
from datetime import timedelta
from random import Random

import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import App, Conflict, Cron, Every, Overloaded, current_execution, use_client
from timeball.client.api import timetables
from timeball.client.errors import NotFound
from timeball.client.testing import RecordingCluster
from timeball.cluster.api.errors.problems import problem_response
from timeball.cluster.http.messages import Response

PUT = "/v1/schedules/put"
app = App("shop")


@app.task
def remind(user: int) -> None: ...


@app.task
def bill(user: int) -> None: ...


def at(hour):
    return Cron(f"0 {hour} * * *", "UTC")


def puts(users, hour=9):
    return [(f"user {user}", at(hour), (user,)) for user in users]


async def start(intercept=None, limits=""):
    """Return a client, and the paths that it requests. `intercept` may change a put's response."""
    nodes = AuthNodes()
    nodes._config += f"[limits]\n{limits}\n"
    await nodes.start()
    application = (await nodes.serving()).application
    handle, paths = application.handle, []

    async def observed(request) -> Response:
        paths.append(request.path)
        if intercept is not None and request.path == PUT:
            return await intercept(handle, request)
        return await handle(request)

    application.handle = observed
    return nodes.client(), paths


async def without_route(_handle, request):
    return problem_response(NotFound("no such route"), request.response_format)


@virtual
async def test_one_put_is_one_request_and_many_take_one_for_each_batch(monkeypatch):
    monkeypatch.setattr(timetables, "_PUTS_PER_REQUEST", 120)
    client, paths = await start()
    with use_client(client):
        assert (await remind.aput_schedule("user 0", at(9), 0)).status == "created"
        assert paths == [PUT]
        changes = await remind.aput_schedules(puts(range(150)))
        assert paths == [PUT] * 3
        assert [each.status for each in changes] == ["unchanged"] + ["created"] * 149
        assert await remind.aput_schedules([]) == []


@pytest.mark.parametrize("intercept", [None, without_route], ids=["node", "proxy"])
@virtual
async def test_puts_agree_with_a_model_also_if_some_are_refused(intercept):
    client, _ = await start(intercept)
    rng, hours = Random(1), {}
    with use_client(client):
        await bill.aput_schedules(puts([3, 4]))
        for _ in range(8):
            users, hour = rng.sample(range(12), 6), rng.choice([8, 9])
            try:
                changes = await remind.aput_schedules(puts(users, hour))
            except Conflict as error:
                assert f"{len({*users} - {3, 4})} of the 6 schedules were put" in str(error)  # noqa: PT017
                changes = [each.changed for each in error.jobs]
            for user, changed in zip(users, changes, strict=True):
                if user in (3, 4):
                    assert changed is None
                    continue
                expected = {None: "created", hour: "unchanged"}.get(hours.get(user), "changed")
                assert changed.status == expected
                hours[user] = hour
        found = {x.args["user"]: x.next_at.hour for x in await remind.alist_schedules()}
        assert found == hours
        assert len(await bill.alist_schedules()) == 2


@virtual
async def test_repeated_request_does_not_undo_a_later_delete():
    async def twice(handle, request):
        await handle(request)
        assert await asyncio.create_task(remind.adelete_schedule("user 1"))
        return await handle(request)

    client, _ = await start(twice)
    with use_client(client):
        changes = await remind.aput_schedules(puts(range(3)))
        assert [each.status for each in changes] == ["created"] * 3
        assert [each.name for each in await remind.alist_schedules()] == ["user 0", "user 2"]


@virtual
async def test_full_queue_takes_those_that_fit_and_raises():
    client, _ = await start(limits="max_pending = 3")
    with use_client(client):
        with pytest.raises(Overloaded, match="3 of the 5 schedules were put"):
            await remind.aput_schedules(puts(range(5)))
        with pytest.raises(Overloaded):
            await remind.aput_schedule("user 4", at(9), 4)


@pytest.mark.parametrize(
    ("last", "kind"),
    [
        (("user 0", at(8), (0,)), ValueError),
        (("ann", at(8), 1), TypeError),
        (("ann", at(8)), TypeError),
        ((7, at(8), (7,)), TypeError),
        (("ann", at(8), {"name": 1}), TypeError),
    ],
)
def test_mistake_in_one_puts_none(last, kind):
    with RecordingCluster():
        with pytest.raises(kind, match=r"In schedules\[2\]"):
            remind.put_schedules([*puts(range(2)), last])
        assert remind.list_schedules() == []


def test_replay_of_a_task_does_not_put_them_again():
    @App("shop").task
    def subscribe() -> list[str]:
        changes = remind.put_schedules([("ann", Every(timedelta(days=9)), {"user": 1})])
        current_execution().sync.sleep("pause", timedelta(hours=1))
        return [each.status for each in changes]

    with RecordingCluster() as cluster:
        job = subscribe.enqueue()
        cluster.advance(minutes=1)
        assert remind.delete_schedule("ann")
        cluster.advance(hours=1)
        assert (job.result(), remind.list_schedules()) == (["created"], [])
