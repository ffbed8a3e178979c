"""Turns the entries of a crontab into named jobs whose names survive edits of the crontab.

A job is identified by its user and command, never by its position. Moving a line, or changing its
schedule or a variable, updates the job. Changing its command replaces it.
"""

import functools
import hashlib
import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from typing import NamedTuple

from msgspec.structs import replace

from timeball.client import messages
from timeball.client.api.client import Client
from timeball.client.cli.schedule_files.crontab import CrontabEntry
from timeball.client.cli.schedule_files.crontab_mail import rule_name
from timeball.client.cli.schedule_files.upload import FileJob
from timeball.client.definitions.cron_dialects import canonical_expression
from timeball.client.definitions.sensitive import names_in
from timeball.client.errors import InvalidRequest
from timeball.client.messages.schedules import time_zone_of
from timeball.client.runners.job_command import Command

_OWNER_PREFIX = "crontab:"
_MAX_READABLE = 48
"""The rest of a name's 64 characters is for the hash and the number of a repeated command."""
_PREAMBLE = re.compile(
    r"(?:(?:cd|test|\[|\.|source|sleep) [^&|;]*(?:&&|\|\||;) *|\w+=\S* +|[({] *)*"
)


class Import(NamedTuple):
    """How a crontab is imported. `name` and `queue` together identify it."""

    source: str
    name: str
    queue: str
    time_zone: str
    overlap: messages.Overlap

    @property
    def owner(self) -> str:
        """The owner of the crontab's jobs."""
        return _OWNER_PREFIX + self.name


def declare(
    how: Import, entries: Sequence[CrontabEntry], existing: Sequence[messages.ScheduleView]
) -> list[FileJob]:
    """Name each entry. `existing` are the jobs of the crontab's previous import."""
    by_name: defaultdict[str, list[CrontabEntry]] = defaultdict(list)
    for entry in entries:
        by_name[_name(how, entry.command)].append(entry)
    previous: defaultdict[str, list[messages.ScheduleView]] = defaultdict(list)
    for view in existing:
        # The pattern removes the number of a repeated command, which leaves the
        # name that `_name` gives.
        if numbered := re.fullmatch(r"(.*-[0-9a-f]{10})(?:-[0-9]+)?", view.name or ""):
            previous[numbered[1]].append(view)
    names: dict[int, str] = {}
    for name, same in by_name.items():
        names |= _number(name, same, previous[name])
    return [
        FileJob(names[entry.line], _job(how, entry), functools.partial(_locate, how, entry))
        for entry in entries
    ]


def is_unrelated(
    entries: Sequence[CrontabEntry], existing: Sequence[messages.ScheduleView]
) -> bool:
    """Whether the jobs of an earlier import share neither a command nor a time with `entries`."""
    commands = {entry.command.command for entry in entries}
    expressions = {entry.expression for entry in entries}
    for view in existing:
        if _expression(view) in expressions or Command.text_in(view.job.payload) in commands:
            return False
    return bool(existing)


async def with_variables(
    client: Client, entries: Sequence[CrontabEntry], existing: Sequence[messages.ScheduleView]
) -> list[messages.ScheduleView]:
    """Unmask the variables of the jobs that only those can tell apart: the ones of one command."""
    lines = Counter(entry.command.command for entry in entries)
    jobs = Counter(Command.text_in(view.job.payload) for view in existing)
    views = []
    for view in existing:
        command = Command.text_in(view.job.payload)
        if names_in(view.job.payload) and max(lines[command], jobs[command]) > 1:
            views.append(replace(view, job=await client.job(view.job_id, show_sensitive=True)))
        else:
            views.append(view)
    return views


async def doubled_lines(
    client: Client,
    how: Import,
    jobs: Sequence[FileJob],
    in_queue: Sequence[messages.ScheduleView],
) -> list[str]:
    """Return a problem for each new job that another crontab of the queue already runs."""
    names = {view.name for view in in_queue}
    others: defaultdict[tuple[str, str], list[messages.ScheduleView]] = defaultdict(list)
    for view in in_queue:
        if view.owner.startswith(_OWNER_PREFIX) and view.owner != how.owner:
            others[Command.text_in(view.job.payload), _expression(view)].append(view)
    problems = []
    for new in jobs:
        if new.name in names:
            continue
        schedule = new.job.schedule
        assert isinstance(schedule, messages.Cron)
        expression = schedule.expression
        with suppress(InvalidRequest):  # the check of the upload reports it, with its line
            expression = canonical_expression(expression, "")
        for view in others[Command.text_in(new.job.payload), expression]:
            job = view.job
            if names_in(job.payload):  # the variables may tell them apart, and a list masks those
                job = await client.job(view.job_id, show_sensitive=True)
            is_same_zone = time_zone_of(job.schedule).lower() == schedule.time_zone.lower()
            if is_same_zone and Command.of(job.payload) == Command.of(new.job.payload):
                name = view.owner.removeprefix(_OWNER_PREFIX)
                problems.append(
                    f"{new.locate('')}: the crontab {name!r} already runs this line in queue "
                    f"{how.queue!r}; if this is that file, pass --name {name}, or else first "
                    "import that one without the line"
                )
    return problems


def slug(text: str) -> str:
    """Reduce text to lower-case letters, digits and hyphens."""
    plain = unicodedata.normalize("NFKD", text).encode("ascii", "ignore").decode()
    return re.sub("[^a-z0-9]+", "-", plain.lower()).strip("-")


def _name(how: Import, command: Command) -> str:
    """Build a name such as `QUEUE.backup-sh-3f2a9c01de`, which a key for that queue may create."""
    # Clusters store these names. Another formula would make the next import replace every job.
    parts = (how.name, how.queue, command.user, command.command, command.stdin.rstrip())
    identity = "\0".join(parts)
    digest = hashlib.sha256(identity.encode()).hexdigest()[:10]
    # The readable part names the real program, not a `cd … &&` or a variable before it.
    words = _PREAMBLE.sub("", command.command, count=1).split()
    program = slug(words[0].rpartition("/")[2]) if words else ""
    return f"{f'{how.queue}.{program}'[:_MAX_READABLE]}-{digest}"


def _number(
    name: str, entries: Sequence[CrontabEntry], previous: Sequence[messages.ScheduleView]
) -> dict[int, str]:
    """Name the lines that have the same command. Each keeps the most similar earlier job."""
    free = list(previous)
    names = {}
    # All exact matches come first, so that an edited line cannot take the job of an unchanged one.
    for likeness in (2, 1, 0):
        for entry in entries:
            if entry.line not in names:
                view = next((one for one in free if _likeness(entry, one) >= likeness), None)
                if view is not None:
                    free.remove(view)
                    names[entry.line] = str(view.name)
    taken = set(names.values())
    candidates = (name if number == 1 else f"{name}-{number}" for number in count(1))
    unused = (candidate for candidate in candidates if candidate not in taken)
    return {entry.line: names.get(entry.line) or next(unused) for entry in entries}


def _likeness(entry: CrontabEntry, view: messages.ScheduleView) -> int:
    """2: the same times, zone and variables; 1: the same times; 0: only the same command."""
    schedule = view.job.schedule
    if not isinstance(schedule, messages.Cron) or schedule.expression != entry.expression:
        return 0
    same_zone = entry.time_zone.lower() in ("", schedule.time_zone.lower())
    return 1 + (same_zone and Command.of(view.job.payload) == entry.command)


def _expression(view: messages.ScheduleView) -> str:
    schedule = view.job.schedule
    return schedule.expression if isinstance(schedule, messages.Cron) else ""


def _job(how: Import, entry: CrontabEntry) -> messages.JobPut:
    zone = entry.time_zone or how.time_zone
    mail = rule_name(how.owner, how.queue, entry.command.env)
    return messages.JobPut(
        queue=how.queue,
        payload=entry.command.payload(),
        schedule=messages.Cron(
            entry.expression, zone, jitter_ms=entry.jitter_ms, overlap=how.overlap
        ),
        retry=messages.Retry(max_attempts=1),  # commands written for cron do not expect retries
        # Only a worker that allows commands, and may run them as this user, has these tags.
        requires=entry.command.requires(),
        # The notification rule for MAILTO finds its jobs by the second tag.
        tags=(messages.OWNER_TAG + how.owner, *filter(None, [mail])),
    )


def _locate(how: Import, entry: CrontabEntry, field: str) -> str:
    if field != "schedule.time_zone":
        return f"{how.source}:{entry.line}"
    return f"{how.source}:{entry.time_zone_line}: CRON_TZ" if entry.time_zone else "--time-zone"
