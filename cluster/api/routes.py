"""The list of all endpoints, and the routes that are derived from their declarations.

A new endpoint in an existing module of `endpoints/` needs no change here. A new module needs one
line in `ENDPOINTS`.
"""

import functools

from timeball.cluster.api.calls.auditing import AuditRule
from timeball.cluster.api.calls.call import BoundHandler
from timeball.cluster.api.calls.consistency import confirming_not_found, refusing_after_unload
from timeball.cluster.api.calls.spec import Endpoint
from timeball.cluster.api.encoding.codec import BodyDecoder
from timeball.cluster.api.encoding.handler_results import Handler
from timeball.cluster.api.endpoints import (
    actions,
    api_keys,
    attention,
    audit,
    backup,
    bulk,
    claims,
    cluster,
    dead_letters,
    declarations,
    erasures,
    events,
    executions,
    health,
    history,
    job_updates,
    jobs,
    members,
    named_limits,
    notifications,
    outbox,
    queues,
    reports,
    schedules,
    statistics,
    store,
    task_schedules,
    tasks,
    tenants,
    triggers,
    versions,
    waits,
    workers,
    workflows,
)
from timeball.cluster.api.endpoints.durable import (
    checkpoints,
    continuations,
    outside,
    reads,
    streams,
)
from timeball.cluster.api.pipeline.router import Route
from timeball.cluster.api.writes.admin import marking_idempotent
from timeball.cluster.services.node import Services

ENDPOINTS: tuple[Endpoint, ...] = (
    *jobs.endpoints,
    *job_updates.endpoints,
    *tasks.endpoints,
    *triggers.endpoints,
    *schedules.endpoints,
    *task_schedules.endpoints,
    *executions.endpoints,
    *actions.endpoints,
    *waits.endpoints,
    *history.endpoints,
    *statistics.endpoints,
    *workflows.endpoints,
    *outbox.endpoints,
    *dead_letters.endpoints,
    *bulk.endpoints,
    *erasures.endpoints,
    *claims.endpoints,
    *reports.endpoints,
    *checkpoints.endpoints,
    *outside.endpoints,
    *reads.endpoints,
    *continuations.endpoints,
    *streams.endpoints,
    *workers.endpoints,
    *versions.endpoints,
    *queues.endpoints,
    *declarations.endpoints,
    *named_limits.endpoints,
    *tenants.endpoints,
    *events.endpoints,
    *notifications.endpoints,
    *api_keys.endpoints,
    *audit.endpoints,
    *cluster.endpoints,
    *members.endpoints,
    *attention.endpoints,
    *backup.endpoints,
    *store.endpoints,
    *health.endpoints,
)
"""In the order of the OpenAPI document."""


def all_routes(services: Services) -> list[Route]:
    """Return the route of every endpoint, served by one Raft group."""
    return [route_of(endpoint, services) for endpoint in ENDPOINTS]


def route_of(endpoint: Endpoint, services: Services) -> Route:
    """Derive an endpoint's route from its declaration."""
    # Other handlers wait for room for their decoded bodies, which bounds the node's memory.
    keeps_body = endpoint.handler is not jobs.create_jobs  # which has slots, and sheds load
    names, decoder, audit_rule = _request_rules(endpoint)
    bound = BoundHandler(services, endpoint.handler, names, decoder, audit_rule, keeps_body)
    handler: Handler = bound.handle
    if endpoint.idempotent:
        handler = marking_idempotent(handler, services)
    # A follower may be behind, so a read that finds nothing is repeated as a strong read.
    if endpoint.kind == "read":
        handler = refusing_after_unload(handler, services.state)
        handler = confirming_not_found(handler, services.replica)
    return Route(
        method=endpoint.method,
        pattern=endpoint.path,
        handler=handler,
        permission=endpoint.permission,
        long_poll=endpoint.long_poll,
        # Kind "leader" needs what only the leader has in memory, such as the list of workers.
        leader=endpoint.kind in ("write", "leader"),
        prefers_leader=endpoint.prefers_leader,
        plain=endpoint.kind == "plain",
        write=endpoint.kind == "write",
        enqueues=endpoint.enqueues,
    )


@functools.cache
def _request_rules(
    endpoint: Endpoint,
) -> tuple[frozenset[str] | None, BodyDecoder | None, AuditRule | None]:
    """Return an endpoint's query parameters, body decoder and audit rule, which nodes share."""
    query = frozenset(each.name for each in endpoint.all_parameters() if each.location == "query")
    body = endpoint.body
    decoder = (
        None if body is None else BodyDecoder(body, None if endpoint.body_required else body())
    )
    return None if endpoint.ignores_query else query, decoder, endpoint.audit_rule
