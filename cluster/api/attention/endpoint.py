"""The endpoint that lists what needs attention.

It reads through the handlers of other endpoints. So it shows a key only what that key can read
there, and costs no more than one page of each.
"""

from __future__ import annotations

from collections import Counter
from itertools import islice, takewhile
from typing import Any, Literal, get_args

from timeball.client.errors import Unavailable
from timeball.client.messages import Finding, FindingList, Severity
from timeball.cluster.api.archive.children import handled_among
from timeball.cluster.api.archive.dead_groups import group_dead, group_of
from timeball.cluster.api.archive.lookups import may_see
from timeball.cluster.api.attention import rules
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.call import Call
from timeball.cluster.api.consistency import wait_until_fresh
from timeball.cluster.api.endpoints.cluster import node_statuses
from timeball.cluster.api.endpoints.queues import list_queues
from timeball.cluster.api.endpoints.schedules import list_schedules
from timeball.cluster.api.handler import HandlerResult
from timeball.cluster.api.notifications.endpoints import list_rules
from timeball.cluster.api.query import parse_choice
from timeball.cluster.api.spec import Endpoints, Parameter, Reply

endpoints = Endpoints("cluster")

MAX_FINDINGS = 100
CHECKED_QUEUES = 1_000
_CHECKED_LETTERS = 10_000
_HOUR_MS = 3_600_000


@endpoints.declare(
    "GET",
    "/v1/attention",
    id="listFindings",
    summary="List what needs attention in the cluster, its queues, schedules and dead letters",
    permission=permissions.READ,
    prefers_leader=True,
    parameters=(Parameter("subject", Literal["cluster"], "Check only the cluster and its nodes."),),
    replies={200: Reply(FindingList, "The findings, the most severe first.")},
)
async def list_findings(call: Call) -> HandlerResult:
    """Needs no leader: a node that has just started reports on the cluster alone."""
    only_cluster = parse_choice(call.query, "subject", ("cluster",)) is not None
    await wait_until_fresh(call.query, call.services.replica)
    found = list(rules.check_cluster(await node_statuses(call)))
    try:
        found += [] if only_cluster else await _check_jobs(call)
    except Unavailable as error:
        found.append(rules.unchecked("queues, schedules and dead letters", error.detail))
    found.sort(key=lambda finding: get_args(Severity).index(finding.severity))
    return HandlerResult(FindingList(found[:MAX_FINDINGS], len(found)))


async def _check_jobs(call: Call) -> list[Finding]:
    services = call.services

    async def read(handler: Any, **query: int | str) -> Any:
        await services.time_slice.wait_for_turn()
        as_text = {name: str(value) for name, value in query.items()}
        return (await handler(Call(services, call.request, as_text, None))).message

    queues = await read(list_queues, limit=CHECKED_QUEUES)
    now_ms = services.now_ms()
    schedules = await read(
        list_schedules, health="unhealthy", limit=MAX_FINDINGS, fires=0, outcomes=0
    )
    dead = await read(group_dead, limit=MAX_FINDINGS, died_after=now_ms - _HOUR_MS)
    handled = await _count_handled(call, now_ms - _HOUR_MS)
    return [
        *rules.check_queues(queues, now_ms),
        *rules.check_schedules(schedules),
        *rules.check_dead_letters(dead, handled),
        *rules.check_notifications(await read(list_rules)),
    ]


async def _count_handled(call: Call, since_ms: int) -> Counter[tuple[str, str, str]]:
    """Count the recent dead children in memory whose parents have handled their failure."""
    newest = islice(reversed(call.services.state.dead), _CHECKED_LETTERS)
    recent = takewhile(lambda one: one.finished_ms >= since_ms, newest)
    children = [one for one in recent if one.table is not None and may_see(call, one.job)]
    groups = map(group_of, await handled_among(call, children, use_archive=False))
    return Counter((group.queue, group.task, group.error_type) for group in groups)
