"""While a node runs the previous release, a pipeline's new options are refused with the remedy."""

from datetime import date

import pytest

from timeball.client import App, Conflict, Cron, NotificationJob, TaskFailed, current_execution
from timeball.client.errors import from_problem
from timeball.client.messages import FieldError, Problem
from timeball.client.testing import VirtualCluster
from timeball.cluster.state.schema.feature_levels import AWAITED_TIMES, DONE_BY

DAY = date(2026, 1, 1)
REMEDY = "upgrade every node"


def hold_below(cluster, level):
    state = cluster._node.group.state
    state._store.level = state.supported_level = level - 1


async def test_a_rule_is_refused_only_with_a_time_of_day():
    async with VirtualCluster() as cluster:
        hold_below(cluster, DONE_BY)
        rule = ("late", "schedule_overdue", NotificationJob("tell"))
        with pytest.raises(Conflict, match=f"`by`.*{REMEDY}"):
            await cluster.client().put_notification_rule(*rule, by="06:00")
        await cluster.client().put_notification_rule(*rule)


async def test_a_wait_for_a_day_is_refused():
    app = App("etl")

    @app.task
    async def load() -> None:
        await current_execution().wait_for("rates", "rates", at=DAY)

    async with VirtualCluster(tasks=app) as cluster:
        hold_below(cluster, AWAITED_TIMES)
        await cluster.client().put_job("rates", queue="rates", schedule=Cron("@daily"))
        with pytest.raises(TaskFailed, match=f"a schedule's time.*{REMEDY}"):
            await (await load.submit(cluster.client())).result()


@pytest.mark.parametrize(
    ("field", "detail", "has_remedy"),
    [
        ("again", "unknown field", True),
        ("items[0].awaited_schedule", "unknown field", True),
        ("until", "must not be earlier than `start`", False),
    ],
)
def test_an_older_leader_that_does_not_know_a_field_gets_the_remedy(field, detail, has_remedy):
    problem = Problem(
        type="urn:timeball:problem:invalid-request",
        title="The request is not valid",
        status=400,
        detail=f"{field}: {detail}",
        errors=[FieldError(field, detail)],
    )
    message = str(from_problem(problem))
    assert message.startswith(problem.detail)
    assert (REMEDY in message) is has_remedy
