"""The endpoint that lists what needs an operator's attention, for the web UI and `timeball top`.

It shows a key only what that key can read from other endpoints.
`health.wait_causes` lists the ways in which jobs can be stuck.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import partial
from itertools import islice, takewhile
from typing import Any, Literal, get_args

from msgspec.structs import replace

from timeball.client import messages
from timeball.client.errors import Unavailable
from timeball.client.messages import ClusterView, Finding, FindingList, Severity
from timeball.client.messages.cluster import LONG_WAIT_MS, NO_LEADER_TITLE
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.consistency import wait_until_fresh
from timeball.cluster.api.calls.spec import Endpoints, Reply
from timeball.cluster.api.endpoints.cluster import node_statuses
from timeball.cluster.api.endpoints.dead_letters import group_dead, group_of
from timeball.cluster.api.endpoints.notifications import list_rules
from timeball.cluster.health.diagnosis import (
    ABSENT_WORKER_CAUSES,
    Delay,
    Diagnosis,
    of_cluster_pause,
)
from timeball.cluster.health.many_keys import describe_many_keys, queue_with_most_keys
from timeball.cluster.health.unhealthy_schedules import Group
from timeball.cluster.health.wait_causes import Cause
from timeball.cluster.health.waiting_runs import filling_memory, filling_queues
from timeball.cluster.history.children import handled_among
from timeball.cluster.maintenance.log_time import format_duration
from timeball.cluster.services.named_limits import overridden_settings
from timeball.cluster.services.queues import settings_of
from timeball.cluster.services.versions import versions_of
from timeball.cluster.services.wait_reasons import extent_and_remedy
from timeball.cluster.state.model.task_schedules import shown_name
from timeball.cluster.wire.query import Parameter, QueryString

endpoints = Endpoints("cluster")

MAX_FINDINGS = 100
CHECKED_QUEUES = 1_000
_CHECKED_LETTERS = 10_000
_HOUR_MS = 3_600_000

LAGGING_ENTRIES = 5_000
"""A follower is always slightly behind, so a smaller lag means nothing."""
_WORKERS_UNKNOWN = (
    "Jobs wait for a worker, but the leader has just started and may not have heard from all yet."
)
_PROBLEM_TITLES = {
    "archive": "The archive of node {} is degraded",
    "archive_full": "The archive of node {} is filling up",
    "ca_certificate": "The CA certificate of node {} needs renewal",
    "certificate": "The certificate of node {} needs renewal",
    "configuration": "The configuration file of node {} is invalid",
    "derived_view": "A derived view of node {} has failed",
    "disk_full": "The disk of node {} is full",
    "disk_low": "Node {} is low on disk space",
    "disk_slow": "The disk of node {} is slow",
    "elections": "Elections keep repeating",
    "http_address": "The HTTP address of node {} does not work",
    "overload": "Node {} is falling behind",
    "signing_keys": "Node {} cannot load the keys for single sign-on",
    "snapshot": "Node {} cannot write a snapshot",
    "tls_files": "Node {} cannot load its TLS files",
}


@endpoints.get(
    "/v1/attention",
    summary="List what needs attention in the cluster, its queues, schedules and dead letters",
    description="""
    The leader responds if there is one. A limited key gets findings about its queues, and about the
    cluster as the responding node sees it. docs/reference/protocol/cluster.md lists the checks.
    """,
    permission=permissions.READ,
    prefers_leader=True,
    parameters=(Parameter("subject", Literal["cluster"], "Check only the cluster and its nodes."),),
    replies={200: Reply(FindingList, "The findings, the most severe first.")},
)
async def list_findings(call: ApiCall) -> FindingList:
    """Needs no leader: a node that has just started reports on the cluster alone."""
    only_cluster = call.query.choice("subject", ("cluster",)) is not None
    # `call.wait_until_fresh` would fail on a restarted node without a quorum, just when this list
    # is needed most.
    await wait_until_fresh(call.query, call.services.replica)
    found = [*check_cluster(await node_statuses(call)), *_check_pause(call), *_check_keys(call)]
    try:
        found += [] if only_cluster else await _check_jobs(call)
    except Unavailable as error:
        found.append(unchecked("queues, schedules and dead letters", error.detail))
    found.sort(key=lambda finding: get_args(Severity).index(finding.severity))
    return FindingList(found[:MAX_FINDINGS], len(found))


def _check_pause(call: ApiCall) -> Iterator[Finding]:
    """One finding stands for all the queues and schedules that the cluster's pause stops."""
    if (pause := of_cluster_pause(call.services.state, call.services.now_ms())) is None:
        return
    cause = pause.cause
    lasted = format_duration(pause.waited_ms)
    detail = f"{cause.text}. It has lasted {lasted}. {cause.remedy}."
    yield Finding(pause.severity, "No jobs are delivered", detail, "cluster", cause=cause.label)


def _check_keys(call: ApiCall) -> Iterator[Finding]:
    """Report idempotency keys long before they fill the memory budget."""
    # The figure covers all queues, so a limited key does not get it.
    if call.scope is None and (cause := describe_many_keys(call.services.state)):
        detail = f"{cause}. When a queue's keys have used up its share, its new ones are refused."
        if queue := queue_with_most_keys(call.services.state):
            detail += f" Queue {queue!r} has the most."
        yield Finding("warning", "Idempotency keys take much memory", detail, "cluster")


async def _check_jobs(call: ApiCall) -> list[Finding]:
    services = call.services

    async def read(handler: Any, **query: int | str) -> Any:
        await services.time_slice.wait_for_time()
        as_text = QueryString({name: str(value) for name, value in query.items()})
        # The other endpoints' handlers confine the result to the caller's queues.
        return await handler(ApiCall(services, call.request, as_text, None))

    now_ms = services.now_ms()
    dead = await read(group_dead, limit=MAX_FINDINGS, died_after=now_ms - _HOUR_MS)
    handled = await _count_handled(call, now_ms - _HOUR_MS)
    versions = []
    if _knows_workers(call):
        versions = versions_of(services, call.may_use, names_workers=False)
    return [
        *check_versions(versions),
        *_with_waiting_runs(call, await _check_queues(call)),
        *_check_limits(call),
        *_check_declarations(call),
        *await _check_schedules(call),
        *check_dead_letters(dead, handled),
        *check_notifications(await read(list_rules)),
    ]


async def _check_queues(call: ApiCall) -> list[Finding]:
    """Find queues that are stuck, behind, paused or overridden."""
    services = call.services
    state = call.services.state
    diagnosis = call.services.diagnosis()
    page = call.queue_names("", CHECKED_QUEUES + 1, state.queue_names, state.configured_names)
    names = page[:CHECKED_QUEUES]
    found = list[Finding]()
    if diagnosis is not None:
        names += [x for x in diagnosis.queues_without_jobs() if call.may_use(x) and x not in names]
    elif names:
        found.append(unchecked("backlog of the queues", "Only the leader knows it."))
    for name in names:
        await services.time_slice.wait_for_time()
        found += _check_queue(call, name, diagnosis)
    if len(page) > CHECKED_QUEUES:
        title = f"Only the first {CHECKED_QUEUES:,} queues were checked"
        found.append(Finding("info", title, "", "queues"))
    return found


def _check_queue(call: ApiCall, name: str, diagnosis: Diagnosis | None) -> list[Finding]:
    services = call.services
    state = call.services.state
    found = list[Finding]()
    settings = settings_of(services, name)[0]
    declared = state.declarations.queues.get(name)
    of_queue = partial(Finding, subject="queues", id=name)
    if declared is not None and (overridden := declared.overridden_in(settings)):
        detail = _describe_override(overridden, f"queue clear-limits {name}")
        found.append(of_queue("warning", f"The limits of queue {name} are overridden", detail))
    delays = [] if diagnosis is None else _notable_delays(name, diagnosis)
    if any(x.cause in ABSENT_WORKER_CAUSES for x in delays) and not _knows_workers(call):
        delays = [x for x in delays if x.cause not in ABSENT_WORKER_CAUSES]
        found.append(of_queue("info", f"Queue {name} is not checked yet", _WORKERS_UNKNOWN))
    found += [_of_delay(call, name, delay) for delay in delays]
    if diagnosis is not None and name in diagnosis.partial_queues and not delays:
        due_ms = services.dispatcher.oldest_due_ms(name)
        if due_ms is not None and services.now_ms() - due_ms >= LONG_WAIT_MS:
            title = f"Not all waiting jobs of queue {name} were checked"
            found.append(of_queue("info", title, ""))
    if settings.state == "paused" and Cause.QUEUE_PAUSED not in [x.cause for x in delays]:
        found.append(of_queue("info", f"Queue {name} is paused", ""))
    return found


def _notable_delays(queue: str, diagnosis: Diagnosis) -> list[Delay]:
    # `_check_pause` reports the cluster's pause once, in place of a finding for every queue.
    delays = [x for x in diagnosis.of_queue(queue) if x.cause is not Cause.CLUSTER_PAUSED]
    # A fault that has no count of jobs is not ordinary queueing, however short it is.
    # Neither is a parked run, or a key that a dead letter holds.
    lasting = (Cause.PARKED, Cause.KEY_HELD_BY_DEAD)
    return [
        x
        for x in delays
        if x.waited_ms >= LONG_WAIT_MS or (x.is_stuck and not x.jobs) or x.cause in lasting
    ]


def _of_delay(call: ApiCall, queue: str, delay: Delay) -> Finding:
    state = "is behind" if delay.is_backlog else "has jobs that are held back"
    if delay.is_stuck or delay.cause is Cause.QUEUE_PAUSED:
        state = "is stuck" if delay.is_stuck else "is paused"
    if delay.cause is Cause.PARKED:
        state = "has parked runs"
    detail = f"{delay.describe(call.may_use_limit)}. {extent_and_remedy(delay)}"
    # A key may see a queue without having been given the named limit that holds it back.
    shows_limit = delay.limit and call.may_use_limit(delay.limit)
    subject = ("limits", delay.limit) if shows_limit else ("queues", queue)
    return Finding(
        delay.severity,
        f"Queue {queue} {state}",
        detail,
        *subject,
        cause=delay.cause.label,
        stuck_in=(queue,) if delay.is_stuck else (),
    )


async def _check_schedules(call: ApiCall) -> list[Finding]:
    """Report the schedules that are late, failing or blocked; those with one cause together."""
    services = call.services
    groups = dict[tuple[str, str], Group]()
    survey = await services.unhealthy_schedules.read(
        services.state, services.schedule_health, is_leader=services.serving()
    )
    queues_of: dict[tuple[str, str], set[str]] = {}
    for (queues, status), causes in survey.groups.items():
        for cause, group in causes.items() if all(map(call.may_use, queues)) else ():
            if cause == Cause.CLUSTER_PAUSED.text:
                continue
            known = groups.get((status, cause)) or group._replace(size=0)
            groups[status, cause] = known._replace(size=known.size + group.size)
            queues_of.setdefault((status, cause), set()).update(queues)
    found = []
    for (status, cause), (first, size, health) in groups.items():
        more = f"and {size - 1:,} more are" if size > 1 else "is"
        title = f"Schedule {shown_name(first) or first.id} {more} {status}"
        severity: Severity = "warning" if status == "late" else "critical"
        finding = Finding(
            severity, title, detail=f"{cause.rstrip('.')}.", subject="schedules", id=str(first.id)
        )
        if health.remedy:
            finding = replace(finding, detail=f"{finding.detail} {health.remedy}.")
        if health.is_held_up:
            finding = replace(finding, stuck_in=tuple(sorted(queues_of[status, cause])))
        found.append(finding)
    if not survey.is_complete:
        detail = "The next request continues the check."
        found.append(Finding("info", "Not all schedules were checked", detail, "schedules"))
    return found


def _with_waiting_runs(call: ApiCall, found: list[Finding]) -> list[Finding]:
    """Add the runs that fill their queue or the cluster while they wait for a message.

    A queue that they have already stalled keeps one finding.
    """
    state = call.services.state
    stalled = {x.id: at for at, x in enumerate(found) if x.cause == Cause.FULL_QUEUE_STALLED.label}
    for runs in dict.fromkeys([filling_memory(state), *filling_queues(state)]):
        if runs is None or not call.may_use(runs.queue):
            continue
        if (at := stalled.get(runs.queue)) is not None:
            found[at] = replace(found[at], detail=f"{found[at].detail} {runs.describe()}.")
        else:
            title = f"Waiting runs are filling queue {runs.queue}"
            found.append(
                Finding(
                    severity="warning",
                    title=title,
                    detail=f"{runs.describe()}.",
                    subject="queues",
                    id=runs.queue,
                )
            )
    return found


def _check_limits(call: ApiCall) -> Iterator[Finding]:
    for name, known in call.services.state.limits.definitions.items():
        names = overridden_settings(known.override) if known.declared else ()
        if names and call.may_use_limit(name):
            detail = _describe_override(names, f"limits clear {name}")
            yield Finding(
                severity="warning",
                title=f"Limit {name} is overridden",
                detail=detail,
                subject="limits",
                id=name,
            )


def _check_declarations(call: ApiCall) -> Iterator[Finding]:
    """Report the workers' declarations that are not in effect (see `declarations.unapplied`)."""
    now_s = asyncio.get_running_loop().time()
    for (kind, name, queue), (finding, is_own, until_s) in call.services.unapplied.items():
        may_see = call.may_use_limit(name) if kind == "limit" else call.may_use(queue)
        # Workers repeat their declarations, so one that has expired comes from code that is gone.
        if until_s > now_s and may_see and (is_own or call.scope is None):
            yield finding


def _describe_override(names: tuple[str, ...], command: str) -> str:
    return f"An operator has set {', '.join(names)}. It stays until `timeball {command}`."


def _knows_workers(call: ApiCall) -> bool:
    """Whether this node has led for long enough to have heard from every worker."""
    return call.services.serving() and call.services.dispatcher.workers().is_complete


async def _count_handled(call: ApiCall, since_ms: int) -> Counter[tuple[str, str, str]]:
    """Count the recent dead children in memory whose parents have handled their failure."""
    newest = islice(reversed(call.services.state.dead), _CHECKED_LETTERS)
    recent = takewhile(lambda one: one.finished_ms >= since_ms, newest)
    children = [one for one in recent if one.table is not None and call.may_see(one.job)]
    groups = map(group_of, await handled_among(call, children, use_archive=False))
    return Counter((group.queue, group.task, group.error_type) for group in groups)


# --- the rules, each a pure function of API responses ------------------------------------------


def check_cluster(statuses: messages.NodeStatusList) -> Iterator[Finding]:
    """Check the cluster and its nodes. `statuses` has at least that of the responding node."""
    views = {each.name: each.view for each in statuses.nodes if each.view is not None}
    leaders = [view for view in views.values() if view.role == "leader"]
    # A deposed leader may still claim the role, so the highest term wins.
    best = max(leaders, key=lambda view: view.term, default=views[statuses.node])
    if not any(view.leader for view in views.values()):
        yield _no_leader(views, best)
    problems = {each.name: each.problem or "" for each in statuses.nodes if each.view is None}
    for node in best.nodes:
        if not node.votes:  # the cluster does not depend on it
            yield _not_promoted(node, views.get(node.name))
        elif node.name in problems:
            yield _of_cluster("critical", f"Node {node.name} is unreachable", problems[node.name])
        else:
            yield from _check_replication(node, best)
    yield from _check_nodes(views, best)
    yield from best.expiries
    for warning in best.membership_warnings:
        yield _of_cluster("warning", "Check the cluster's members", warning)
    if len(versions := sorted({view.version for view in views.values()})) > 1:
        yield _of_cluster("info", "The nodes run different versions", ", ".join(versions))


def _no_leader(views: Mapping[str, ClusterView], best: ClusterView) -> Finding:
    voters = [node for node in best.nodes if node.votes]
    reached = f"{sum(node.connected for node in voters)} of {len(voters)} nodes"
    detail = (
        f"No jobs are accepted or delivered. Node {best.node} reaches {reached},"
        f" and an election needs {len(voters) // 2 + 1}."
    )
    if 2 * sum(node.name not in views and not node.connected for node in voters) > len(voters):
        detail += " If it is only cut off, the other nodes carry on: ask one of them."
    return _of_cluster("critical", NO_LEADER_TITLE, detail)


def _check_nodes(views: Mapping[str, ClusterView], best: ClusterView) -> Iterator[Finding]:
    """Yield each finding once: several nodes may give the same warning about the whole cluster."""
    new = {node.name for node in best.nodes if not node.votes}
    checked = [view for name, view in views.items() if name not in new]
    found = [_of_problem(problem) for view in views.values() for problem in view.problems]
    found += [each for view in checked for each in _check_node(view)]
    yield from {each.title: each for each in found}.values()


def _of_problem(problem: messages.NodeProblem) -> Finding:
    # A node with a later release may report a kind that this one does not know.
    title = _PROBLEM_TITLES.get(problem.kind, f"Node {{}} has a problem ({problem.kind})")
    return _of_cluster(problem.severity, title.replace("{}", problem.node), problem.text)


def _not_promoted(node: messages.NodeView, own_view: ClusterView | None) -> Finding:
    stage = None if node.progress is None else node.progress.stage
    detail = "It gets its vote once it has caught up with the state and the history."
    if not node.connected:
        detail = "It is not connected. Start it, or undo its addition by removing it."
    elif node.progress is not None and node.progress.obstacle:
        detail = node.progress.obstacle
    elif stage == "upgrade":
        detail = "Its release is too old for this cluster. Upgrade it."
    elif own_view is not None and own_view.disk_state in ("low", "full"):
        detail = "It is low on disk space."
    elif own_view is not None and own_view.archive and own_view.archive.state == "degraded":
        detail = own_view.archive.detail
    return _of_cluster("warning", f"Node {node.name} is not a voter yet", detail)


def _check_replication(node: messages.NodeView, seen_by: ClusterView) -> Iterator[Finding]:
    name = f"Node {node.name}"
    lag = 0 if node.match_index is None else seen_by.commit_index - node.match_index
    if not node.connected:
        title = f"{name} is cut off from node {seen_by.node}"
        yield _of_cluster("critical", title, "Check that it runs, and the network between them.")
    elif node.standing in ("blank", "joining"):
        yield _of_cluster("warning", f"{name} is not a voter yet", "It has to catch up first.")
    elif seen_by.role == "leader" and lag > LAGGING_ENTRIES:
        yield _of_cluster("warning", f"{name} is behind", f"It lacks {lag:,} log entries.")


def _check_node(view: ClusterView) -> Iterator[Finding]:
    name = view.node
    archive = view.archive
    if view.obstacle:
        yield _of_cluster("critical", f"Node {name} has a problem", view.obstacle)
    free = f"{(view.disk_free_bytes or 0) >> 20:,} MiB free."
    if view.disk_state == "full":
        yield _of_cluster("critical", f"The disk of node {name} is full", free)
    elif view.disk_state == "low":
        yield _of_cluster("warning", f"Node {name} is low on disk space", free)
    if archive is not None and archive.state in ("incomplete", "degraded"):
        title = f"The archive of node {name} is {archive.state}"
        yield _of_cluster("warning", title, archive.detail)
    if view.memory_problem:
        yield _of_cluster("critical", "Work waits for memory", view.memory_problem)
    elif view.memory_warning:
        yield _of_cluster("warning", "The cluster is low on memory", view.memory_warning)
    if view.clock_warning:
        yield _of_cluster("warning", "The clocks disagree", view.clock_warning)
    if view.config_warning:
        yield _of_cluster("warning", f"Check the configuration of node {name}", view.config_warning)


def _of_cluster(severity: Severity, title: str, detail: str) -> Finding:
    if detail.partition(" ")[0].isalpha():  # a sentence, rather than a URL
        detail = detail[0].upper() + detail[1:]
    return Finding(severity, title, detail, "cluster")


def unchecked(what: str, why: str) -> Finding:
    """Report a check that could not be made, which must not pass for one that found nothing."""
    return _of_cluster("critical", f"Cannot check the {what}", why)


def check_versions(versions: list[messages.VersionView]) -> Iterator[Finding]:
    """Note pinned runs without a worker. Their version may have scaled to zero while they sleep."""
    if not (unserved := [version for version in versions if version.stuck]):
        return
    count = sum(sum(version.stuck.values()) for version in unserved)
    runs = "1 run" if count == 1 else f"{count:,} runs"
    more = f"and {len(unserved) - 1:,} more have" if len(unserved) > 1 else "has"
    queues = sorted({queue for version in unserved for queue in version.stuck})
    detail = (
        f"Once due, they need one in queue {', '.join(queues[:5])}. See `timeball versions list`."
    )
    yield Finding(
        "info", f"Version {unserved[0].name} {more} no worker for {runs}", detail, "workers"
    )


def check_dead_letters(
    last_hour: messages.DeadGroups, handled: Mapping[tuple[str, str, str], int]
) -> Iterator[Finding]:
    """Report recent dead letters, with their most common causes.

    `handled` counts those that need no attention, by queue, task and error type.
    """
    if (total := last_hour.total - sum(handled.values())) > 0:
        counts = [
            (group.count - handled.get((group.queue, group.task, group.error_type), 0), group)
            for group in last_hour.groups
        ]
        causes = ", ".join(
            f"{group.task or group.queue}: {group.error_type or 'no error type'} ({count:,})"
            for count, group in sorted(counts, key=lambda one: -one[0])[:3]
            if count > 0
        )
        title = f"{total:,} dead letter{'' if total == 1 else 's'} in the last hour"
        yield Finding("warning", title, causes, "dead")


def check_notifications(page: messages.NotificationRuleList) -> Iterator[Finding]:
    """Report the rules whose last notification has not reached anyone."""
    for rule in page.rules:
        last = rule.last_notification
        if last is not None and last.problem:
            title = f"A notification of rule {rule.name} has not been delivered"
            yield Finding(
                severity="critical",
                title=title,
                detail=last.problem,
                subject="executions",
                id=last.execution_id,
            )
