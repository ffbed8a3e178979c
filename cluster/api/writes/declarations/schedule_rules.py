"""Which jobs an owner may change and remove."""

from msgspec.structs import replace

from timeball.client import messages
from timeball.client.errors import Conflict, PreconditionFailed, TimeballError
from timeball.client.messages import CheckedJob, DeclarationResult

CHANGED_MEANWHILE = "another request changed the job at the same time"
_REMEDY = "remove it here, choose another name, or pass --take-over to `timeball schedule apply`"


def owner_conflict(current: str, wanted: str) -> str:
    """Return why the owner `wanted` may not change a job of `current`, or "" if it may."""
    # A job without an owner may be adopted, as when a file replaces jobs that were put by hand.
    return "" if current in ("", wanted) else f"this job is managed by {current!r}"


def decide(
    request: messages.ScheduleApply, named: messages.NamedJob, checked: CheckedJob
) -> CheckedJob:
    """Refuse a put to a job that has another owner, or another version than the caller saw."""
    conflict = owner_conflict(checked.owner, messages.owner_of(named.job.tags))
    if conflict and not request.take_over:
        return refused(checked, Conflict(f"{conflict}; {_REMEDY}"))
    # A put that changes nothing passes at any version, so that a repeated request succeeds.
    if checked.is_write and request.versions.get(named.name, checked.version) != checked.version:
        return refused(checked, PreconditionFailed(CHANGED_MEANWHILE))
    return checked


def refused(checked: CheckedJob, error: TimeballError) -> CheckedJob:
    """Return the result of a put that failed."""
    return replace(checked, status="refused", problem=error.problem())


def select_removals(
    request: messages.ScheduleApply, owned: list[DeclarationResult]
) -> tuple[list[DeclarationResult], str | None]:
    """Return one page of the jobs to prune, and its cursor. `owned` is sorted by name."""
    prune = request.prune
    assert prune is not None
    kept = {*prune.keep, *(named.name for named in request.jobs)}
    # A full list may continue in the next request, so it says nothing about later names.
    end = max(prune.keep) if len(prune.keep) == messages.MAX_KEPT_NAMES else None
    in_range = (job for job in owned if job.name > prune.cursor and (not end or job.name < end))
    removals = [job for job in in_range if job.name not in kept]
    page = removals[: messages.MAX_BATCH]
    return page, page[-1].name if len(page) < len(removals) else end
