"""Remembers which of the workers' declarations are not in effect, for the attention list.

Only the leader knows them. Workers repeat their declarations, so a new leader learns them again,
and one that no worker has repeated for `HOLD_S` is forgotten. Those of a draining version are not
meant to be in effect, so they are left out.
"""

import asyncio
from collections.abc import Awaitable
from typing import Final

from timeball.client.errors import Conflict, InvalidRequest, NotFound, PermissionDenied
from timeball.client.messages import DeclarationResult, Finding, Severity, clip
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.writes.declarations.precedence import Declarations
from timeball.cluster.services.declarations import may_use_subject
from timeball.cluster.services.node import HOLD_S
from timeball.cluster.state.schema.declarations import Subject

Subjects = dict[str, Subject]
"""By the name of each one's result."""
_Results = list[DeclarationResult]

MAX_UNAPPLIED: Final = 1_000
_SEVERITIES: Final[dict[str, Severity]] = {
    "refused": "warning",
    "superseded": "info",  # every rolling deploy has some
    "ended": "info",
}
_PAGES: Final = {"queue": "queues", "limit": "limits", "schedule": "schedules", "task": "workers"}


async def noting_unapplied(
    call: ApiCall, body: Declarations, subjects: Subjects, reconciling: Awaitable[_Results]
) -> _Results:
    """Return the results of a declaration, and remember those that are not in effect."""
    draining = call.services.state.draining_versions
    is_draining = body.versions and all(one in draining for one in body.versions)
    if body.dry_run or is_draining:
        subjects = {}
    try:
        results = await reconciling
    except (Conflict, InvalidRequest, NotFound, PermissionDenied) as error:
        # A forced request comes from a deploy and not from a worker, and its caller sees the error.
        for subject in () if body.force else subjects.values():
            _note(call, subject, "refused", f"its request was rejected: {error.detail}")
        raise
    for result in results:
        if result.name in subjects:
            _note(call, subjects[result.name], result.status, result.detail)
    return results


def _note(call: ApiCall, subject: Subject, status: str, detail: str) -> None:
    (kind, name, _) = subject
    known = call.services.unapplied
    if status == "ended" and not detail:  # as it is declared
        known.pop(subject, None)
    elif status in _SEVERITIES:
        which = "Outdated" if status == "superseded" else "The"
        title = f"{which} declaration of {kind} {name} is not in effect"
        detail = clip(f"{detail[:1].upper()}{detail[1:]}.", 500)
        id_ = name if kind in ("queue", "limit") else None
        finding = Finding(
            severity=_SEVERITIES[status], title=title, detail=detail, subject=_PAGES[kind], id=id_
        )
        # A key cannot put findings before the keys of a queue that it may not use.
        is_own = may_use_subject(call, subject)
        # Inserting it again keeps the least recently repeated one first, which is dropped below.
        known.pop(subject, None)
        known[subject] = (finding, is_own, asyncio.get_running_loop().time() + HOLD_S)
        if len(known) > MAX_UNAPPLIED:
            del known[next(iter(known))]
    elif status in ("created", "changed"):  # "unchanged" may come from workers with other code
        known.pop(subject, None)
