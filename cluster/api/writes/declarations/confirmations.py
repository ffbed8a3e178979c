"""Serves a declaration from code, with the recent result of an equal one if there is any."""

from collections.abc import Awaitable, Callable
from typing import Any

from timeball.client import messages
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.writes.declarations.declarers import names_of, note_declarer
from timeball.cluster.api.writes.declarations.precedence import Declarations
from timeball.cluster.api.writes.declarations.unapplied import Subjects, noting_unapplied
from timeball.cluster.services.node import Services
from timeball.cluster.services.recent_declarations import Reconciled


async def declare(
    call: ApiCall,
    reconcile: Callable[[ApiCall, Any], Awaitable[list[messages.DeclarationResult]]],
    subjects_of: Callable[[Any], Subjects],
    *,
    reads_jobs: bool = False,
) -> Reconciled:
    """Both functions get the decoded body. With `reads_jobs`, results describe recurring jobs."""
    services = call.services
    request = call.request
    # The workers of a fleet send equal bodies. The result depends on the API key's rights too.
    key = call.principal, request.path, request.body_format, request.body
    recent = services.recent_declarations.find(key)
    if recent is not None and recent.changes == _changes(services, reads_jobs):
        # A deposed leader would not see the changes that its successor has made.
        await services.confirm_leadership()
        if recent.schedules is not None:
            note_declarer(call, recent.schedules)
        return recent
    body: Declarations = call.body()
    # Counted first, so that the result of a declaration that changes something is never reused.
    changes = _changes(services, reads_jobs)
    schedules = None
    if isinstance(body, messages.ScheduleDeclaration) and not body.dry_run:
        schedules = names_of(body)
        # This comes first, so that two workers that start together do not wait for each other.
        note_declarer(call, schedules)
    results = await noting_unapplied(call, body, subjects_of(body), reconcile(call, body))
    reconciled = Reconciled(results, changes, schedules=schedules)
    if isinstance(body, messages.TaskDeclarations):
        reconciled = reconciled._replace(watched=frozenset(body.watched or ()))
    is_submit = isinstance(body, messages.ScheduleDeclaration) and body.submit
    if not (body.force or body.prune or body.dry_run or is_submit):
        services.recent_declarations.add(key, reconciled)
    return reconciled


def _changes(services: Services, reads_jobs: bool) -> tuple[int, ...]:
    state = services.state
    of_jobs = state.recurring.changes if reads_jobs else 0
    # Results also depend on which declarations are held, and a new term forgets that.
    return services.replica.term, state.declaration_changes, of_jobs
