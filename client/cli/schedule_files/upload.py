"""Sends a file's jobs to the cluster's reconciler, and reports problems by file and line.

A file may need many requests. All are first sent as a dry run, so that a bad line changes nothing.
"""

import functools
from bisect import bisect_right
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Literal, NamedTuple

import click
import msgspec
from msgspec.structs import replace

from timeball.client import messages
from timeball.client.api.base import paginate
from timeball.client.api.client import Client
from timeball.client.cli.context import format_error
from timeball.client.definitions.headers import is_call
from timeball.client.errors import TimeballError, from_problem
from timeball.client.messages import JobPut
from timeball.client.messages.validation import suggestion
from timeball.client.runtime.logs import printable

_MAX_SHOWN = 20
Progress = Callable[[str, int, int], None]
"""Receives the stage, and how many of how many jobs have passed it."""

_BATCH_JOBS = 500
_BATCH_BYTES = messages.MAX_BODY_BYTES // 2


class FileJob(NamedTuple):
    """One named job of a file."""

    name: str
    job: JobPut
    locate: Callable[[str], str]
    """Returns the place of an API field ("" for the whole job) as `FILE: WHAT`, or with a line."""
    task_options: Mapping[str, tuple[str, ...]] = {}
    """See `NamedJob.task_options`."""
    record: messages.ScheduleRecord | None = None

    def named(self, *, is_new: bool) -> messages.NamedJob:
        """Return it as a request has it. Only a new job takes the record."""
        named = messages.NamedJob(self.name, self.job, dict(self.task_options) or msgspec.UNSET)
        return replace(named, record=self.record) if is_new and self.record else named


class InvalidFile(click.ClickException):
    """A file cannot be applied. Each problem begins with its place."""

    def __init__(self, problems: Sequence[str]) -> None:
        # A mistake in `[defaults]` is reported by every schedule, so repeats are removed.
        lines = [printable(problem) for problem in dict.fromkeys(problems)]
        if len(lines) > _MAX_SHOWN:
            lines[_MAX_SHOWN:] = [f"and {len(lines) - _MAX_SHOWN:,} more problems"]
        super().__init__("\n".join([*lines, "Nothing was changed."]))


class UploadChange(msgspec.Struct, frozen=True, omit_defaults=True):
    """What happens to one job. "ended" is a declared job that has no future run time."""

    action: Literal["create", "change", "remove", "unchanged", "ended"]
    name: str
    description: str
    fields: list[str] = []
    job_id: str = ""
    version: int = 0


class Upload:
    """One run of `schedule apply` or `import`. `options` is the request without its jobs."""

    def __init__(
        self, client: Client, declarations: Sequence[FileJob], options: messages.ScheduleApply
    ) -> None:
        self._client = client
        self._declarations = declarations
        self._options = options
        self.changes: dict[str, UploadChange] = {}
        """By name: one per declaration, in order, then the removals."""
        self.warnings: list[str] = []

    async def check(self, progress: Progress) -> None:
        """Find out what would change. Raises `InvalidFile` if the cluster would refuse any job."""
        problems: list[str] = []
        created = done = 0
        for batch in _batches(self._declarations):
            # A dry run creates nothing. `reserved` counts earlier batches against `max_pending`.
            response = await self._send(batch, dry_run=True, reserved=created)
            for declared, checked in zip(batch, response.results, strict=True):
                if checked.status == "create":
                    created += 1
                if checked.problem is not None:
                    problems += _located(declared, checked.problem)
                self._record(declared.name, checked)
                for warning in checked.warnings:
                    field, _, detail = warning.partition(": ")
                    self.warnings.append(f"{declared.locate(field)}: {detail}")
            done += len(batch)
            progress("checked", done, len(self._declarations))
        misspelled = []
        with suppress(TimeballError):  # such as for a key that may not read
            misspelled = await self._misspelled_tasks()
        if problems:
            raise InvalidFile([*problems, *misspelled])
        self.warnings += misspelled
        # This lists the removals, and shows before any write whether the cluster refuses the prune.
        async for _ in self._prune(dry_run=True):
            pass

    async def _misspelled_tasks(self) -> list[str]:
        """A task that resembles no declared one is not suspicious: its worker may come later."""
        calls = [each for each in self._declarations if is_call(each.job.payload)]
        if not calls:
            return []
        names = [view.name async for view in self._client.tasks(page_size=_BATCH_JOBS)]

        @functools.cache
        def hint(task: str) -> str:
            if task in names:  # the cluster has compared the queues
                return ""
            full = [name for name in names if name.endswith(f".{task}")]
            return f" (did you mean {full[0]!r}?)" if full else suggestion(task, names)

        found = []
        for declared in calls:
            task = declared.job.payload["task"]
            if meant := hint(task):
                problem = f"no worker has declared task {task!r}{meant}"
                found.append(f"{declared.locate('')}: {problem}")
        return found

    async def apply(self, progress: Progress) -> None:
        """Make the changes that `check` found, unless one of the jobs has changed since."""
        writes = [
            declared
            for declared in self._declarations
            if self.changes[declared.name].action in ("create", "change")
        ]
        removals = sum(change.action == "remove" for change in self.changes.values())
        total = len(writes) + removals
        done = 0
        failure = ""
        try:
            for batch in _batches(writes):
                # The cluster refuses a job that is no longer at the version that the check saw.
                versions = {each.name: self.changes[each.name].version for each in batch}
                response = await self._send(batch, versions=versions)
                for declared, result in zip(batch, response.results, strict=True):
                    if result.problem is not None:
                        done += response.written
                        failure = f"{declared.name}: "
                        raise from_problem(result.problem)
                    if result.status == "ended":  # its last run time has passed since the check
                        self._record(declared.name, result)
                done += len(batch)
                progress("applied", done, total)
            # The prune comes last, so that a refused put removes nothing.
            if removals:
                async for count in self._prune(dry_run=False):
                    done += count
                    progress("applied", done, total)
        except TimeballError as error:
            raise click.ClickException(
                f"{failure}{format_error(error)}\nStopped after {done:,} of {total:,} changes. Run"
                " the command again to make the rest."
            ) from error

    async def _send(self, batch: list[FileJob], **fields: object) -> messages.SchedulesApplied:
        jobs = []
        for declared in batch:
            checked = self.changes.get(declared.name)
            jobs.append(declared.named(is_new=checked is not None and checked.action == "create"))
        # A prune here would remove the jobs of the other batches.
        request = replace(self._options, jobs=tuple(jobs), prune=None, **fields)
        return await self._client.apply_schedules(request)

    async def _prune(self, *, dry_run: bool) -> AsyncIterator[int]:
        """Record the removals, and yield their number for each request."""
        if (prune := self._options.prune) is None:
            return
        names = sorted(declared.name for declared in self._declarations)

        def send(cursor: str | None) -> Awaitable[messages.SchedulesApplied]:
            # One request cannot hold all names. Given a full list, the cluster prunes only up to
            # its last name, and returns that as the cursor.
            keep = names[bisect_right(names, cursor or "") :][: messages.MAX_KEPT_NAMES]
            page = replace(prune, keep=tuple(keep), cursor=cursor or "")
            return self._client.apply_schedules(messages.ScheduleApply(prune=page, dry_run=dry_run))

        async for response in paginate(send):
            for job in response.removed:
                change = UploadChange("remove", job.name, job.description, job_id=job.job_id)
                self.changes[job.name] = change
            yield len(response.removed)

    def _record(self, name: str, checked: messages.CheckedJob) -> None:
        if checked.status != "refused":
            fields = [field.removesuffix("_ms") for field in checked.changes]
            self.changes[name] = UploadChange(
                action=checked.status,
                name=name,
                description=checked.description,
                fields=fields,
                job_id=checked.job_id,
                version=checked.version,
            )


def _located(declared: FileJob, problem: messages.Problem) -> list[str]:
    errors = problem.errors or [messages.FieldError("", problem.detail or problem.title)]
    return [f"{declared.locate(error.field)}: {error.detail}" for error in errors]


def _batches(declarations: Sequence[FileJob]) -> Iterator[list[FileJob]]:
    """Split declarations into requests. Raises `InvalidFile` for one that cannot be sent."""
    batch: list[FileJob] = []
    size = 0
    for declared in declarations:
        try:
            packed = msgspec.msgpack.encode(declared.job)
            if len(packed) > _BATCH_BYTES:
                raise ValueError(f"a payload has at most {messages.MAX_PAYLOAD_BYTES:,} bytes")
            # If a node cannot decode a job, the whole request fails, and the error names no line.
            msgspec.msgpack.decode(packed, type=messages.JobPut)
        except (OverflowError, ValueError, msgspec.ValidationError) as error:
            raise InvalidFile([f"{declared.locate('')}: {error}"]) from None
        if len(batch) == _BATCH_JOBS or size + len(packed) > _BATCH_BYTES:
            yield batch
            batch = []
            size = 0
        batch.append(declared)
        size += len(packed)
    if batch:
        yield batch
