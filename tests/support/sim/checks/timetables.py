"""Checks the timetables of a run against what timekeepers and workers observed.

The expected times are computed arithmetically (`support.sim.schedules`). A request whose response
was lost may have been applied, or may be applied later, so nothing that depends on it is checked.
What an edit, `immediately`, `after_end`, a skip or an overlap rule allows is in reference/cron.md.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cached_property
from math import inf

from msgspec.structs import replace

from support.sim.checks.timetable_events import (
    QUEUE,
    Explained,
    PayloadDelivered,
    Requested,
    Responded,
)
from support.sim.schedules import beats, has_option, is_excluded, start_may_mean_now
from timeball.bench.verify.history import Delivered, Event, FinalState
from timeball.bench.verify.run import Run, instant_ms
from timeball.client.messages import ExecutionView, JobExplained, Timetable
from timeball.cluster.state.schema.bounds import MAX_LOOKAHEAD_MS

AHEAD_MS = 25
"""A lease may commit this long before it counts as claimed (reference/protocol/workers.md)."""
_LONGER_THAN_A_RUN_MS = 3_600_000
"""Of later times only the planned one is counted, which may be years ahead."""
LEDGER_LINES = 100
"""How many lines a job's explanation keeps for times without an execution (reference/http.md)."""
ADVANCES = ("put", "create", "update")
"""The requests that may change a job's definition."""


class Timetables:
    """The evidence, indexed."""

    def __init__(
        self, events: list[Event], final: FinalState, *, skewed: bool, forgets: bool
    ) -> None:
        self.run = Run(events, final)
        self.skewed = skewed
        self.forgets = forgets
        """Whether finished executions may have left memory."""
        self.asked = self.run.of(Requested)
        self.responses = {
            (response.source, response.number): response for response in self.run.of(Responded)
        }
        self.explained = {one.answer.job_id: one for one in self.run.of(Explained)}
        self._by_payload = {one.payload: one for one in self.asked if one.payload is not None}

    def answer(self, asked: Requested) -> Responded | None:
        return self.responses.get((asked.source, asked.number))

    def maker(self, explained: Explained) -> Requested:
        """The request that gave a job the payload that it has."""
        return self._by_payload[explained.payload]

    @cached_property
    def uncertain(self) -> set[str]:
        """Timekeepers with a change whose outcome is unknown."""
        return {
            asked.source
            for asked in self.asked
            if asked.action in ADVANCES and _is_doubtful(self.answer(asked))
        }

    @cached_property
    def unended(self) -> set[str]:
        """Timekeepers with a cancel whose outcome is unknown. Their next put may edit that job."""
        return {
            asked.source
            for asked in self.asked
            if asked.action == "cancel" and _is_doubtful(self.answer(asked))
        }

    def schedules(self, explained: Explained) -> list[Timetable]:
        """Every schedule that the job may have had."""
        maker = self.maker(explained)
        found = self._taken_up(explained)
        if explained.answer.version == 1 and not found:
            assert maker.schedule is not None
            return [maker.schedule]
        unsure = maker.source in self.uncertain | self.unended
        for asked in self.asked:
            # A timekeeper starts over when its job has no run ahead. Until the schedule has ended,
            # its next put is still an edit, and the response may name the same job.
            response = self.answer(asked)
            is_of_job = response is not None and response.job_id == explained.answer.job_id
            if (
                asked.source == maker.source
                and (unsure or asked.line == maker.line or is_of_job)
                and asked.schedule is not None
                and asked.schedule not in found
            ):
                found.append(asked.schedule)
        if len(found) > 1:
            # An edit keeps a run just before such a start, because the caller's clock may lead.
            found += [replace(one, start=None) for one in found if start_may_mean_now(one)]
        return found

    def _taken_up(self, explained: Explained) -> list[Timetable]:
        """The name's earlier schedules that may have waited for their `until`. A put edits one."""
        maker = self.maker(explained)
        earlier = [
            asked.schedule
            for asked in self.asked
            if maker.named and asked.source == maker.source and asked.line < maker.line
        ]
        return [one for one in earlier if one and (one.until or 0) >= explained.created_ms]

    def inherited_skips(self, explained: Explained) -> int:
        """The most skips that a job may have got with the record of the name's earlier jobs."""
        if not self._taken_up(explained):
            return 0
        maker = self.maker(explained)
        answers = [
            self.answer(asked)
            for asked in self.asked
            if (asked.action, asked.source) == ("skip", maker.source)
            and asked.line < maker.line
            and asked.job_id != explained.answer.job_id
        ]
        return sum(_is_doubtful(one) or one.status == "changed" for one in answers)

    @cached_property
    def executions(self) -> dict[str, list[ExecutionView]]:
        """The retained executions at the end, by job."""
        return self.run.executions_by_job

    def of_origin(self, job_id: str, origin: str) -> list[ExecutionView]:
        return [one for one in self.executions.get(job_id, []) if one.origin == origin]

    def triggered(self, execution_id: str) -> bool:
        """Whether a trigger made this execution. At a nominal time, it is the occurrence too."""
        responses = (self.answer(asked) for asked in self.asked if asked.action == "trigger")
        return any(one is not None and execution_id in one.executions for one in responses)

    def backfilled(self, job_id: str, nominal_ms: int) -> bool:
        """Whether a backfill of this time was requested."""
        return any(
            asked.action == "backfill"
            and asked.job_id == job_id
            and asked.start_ms <= nominal_ms <= asked.until_ms
            for asked in self.asked
        )


def _time_ms(view: ExecutionView) -> int:
    """A repeat is for an earlier time than the one in its id."""
    return instant_ms(view.scheduled_at if view.origin == "backfill" else view.nominal_at)


def _is_doubtful(response: Responded | None) -> bool:
    return response is None or response.doubtful


def judge_timetables(
    events: list[Event], final: FinalState, *, skewed: bool, forgets: bool = False
) -> list[str]:
    """Return all violations, each as `rule: subject: detail`."""
    seen = Timetables(events, final, skewed=skewed, forgets=forgets)
    return [f"{rule}: {line}" for rule, judge in RULES.items() for line in judge(seen)]


def judge_named(seen: Timetables) -> Iterator[str]:
    """Every run is at a nominal time of the timetable, or was triggered or backfilled."""
    for job_id, explained in seen.explained.items():
        named: set[int] = set()
        views, schedules = seen.executions.get(job_id, []), seen.schedules(explained)
        if any(has_option(schedule, "after_end") for schedule in schedules):
            continue  # `checks.states` has its rules
        for time_ms in map(_time_ms, views):  # they may be years apart
            for schedule in schedules:
                named.update(beats(schedule, time_ms - 1, time_ms))
        if any(has_option(schedule, "immediately") for schedule in schedules):
            own = [instant_ms(view.nominal_at) for view in seen.of_origin(job_id, "timetable")]
            if own and min(own) <= explained.created_ms:
                named.add(min(own))
        for view in views:
            nominal_ms = _time_ms(view)
            if view.origin != "trigger" and nominal_ms not in named:
                yield f"{view.execution_id}: ran at a time that is not in its schedule"
            if view.origin == "backfill" and not seen.backfilled(job_id, nominal_ms):
                yield f"{view.execution_id}: nobody asked for this backfill"


def judge_accounting(seen: Timetables) -> Iterator[str]:
    """Each nominal time up to the planned one is fired, coalesced, skipped or missed, once."""
    for job_id, explained in seen.explained.items():
        answer = explained.answer
        timetable = answer.timetable
        ours = [line for line in answer.past if line.fate not in ("triggered", "backfilled")]
        if sum(1 for line in ours if line.execution_id is None) >= LEDGER_LINES:
            continue  # the oldest lines are forgotten
        views = {view.execution_id: view for view in seen.executions.get(job_id, [])}
        counts: dict[str, int] = defaultdict(int)
        for line in ours:
            kept = views.get(line.execution_id or "")
            if kept is None or kept.origin == "timetable":
                counts["fired" if line.fate == "planned" else line.fate] += line.count
        # A time shows only its latest run (reference/cron.md), so a backfill hides its outcome.
        planned_ms = instant_ms(timetable.planned_at)
        backfilled = {_time_ms(view) for view in seen.of_origin(job_id, "backfill")}
        hidden = {time_ms for time_ms in backfilled if time_ms <= planned_ms}
        fates = ("fired", "coalesced", "skipped", "missed")
        beyond = [getattr(timetable, fate) - counts[fate] for fate in fates]
        if min(beyond) < 0 or sum(beyond) > len(hidden):
            yield f"{job_id}: {dict(counts)} in its history, {timetable} in its totals"
        firsts = [instant_ms(line.first_at) for line in ours]
        firsts += [instant_ms(view.nominal_at) for view in seen.of_origin(job_id, "timetable")]
        firsts += [time_ms for time_ms in hidden if time_ms > explained.created_ms]
        yield from _tally(seen, explained, firsts)


def _tally(seen: Timetables, explained: Explained, firsts: list[int]) -> Iterator[str]:
    """Compare the totals with all nominal times since the timetable's first."""
    answer = explained.answer
    job_id, timetable = answer.job_id, answer.timetable
    total = timetable.fired + timetable.coalesced + timetable.skipped + timetable.missed
    planned_ms, created_ms = instant_ms(timetable.planned_at), explained.created_ms
    schedules = seen.schedules(explained)
    asked_ms = min(
        asked.at_us // 1000
        for asked in seen.asked
        if asked.source == seen.maker(explained).source and asked.schedule in schedules
    )
    if any(has_option(schedule, "after_end") for schedule in schedules):
        return
    is_immediate = any(has_option(schedule, "immediately") for schedule in schedules)
    if len(schedules) > 1:
        # It is unknown which definition named a time, but no time may count twice.
        until_ms = min(planned_ms, asked_ms + _LONGER_THAN_A_RUN_MS)
        named = {beat for one in schedules for beat in beats(one, asked_ms, until_ms)}
        named |= {beat for one in schedules for beat in beats(one, planned_ms - 1, planned_ms)}
        if total > len(named) + is_immediate:
            yield f"{job_id}: counts {total} times, of {len(named)} up to {planned_ms}: {timetable}"
        return
    schedule = schedules[0]
    first = min(firsts, default=planned_ms + 1)
    response = seen.answer(seen.maker(explained))
    if seen.skewed and response is not None and response.status == "created":
        # The leader's clock may be set back after it has planned, and before it stamps the entry.
        created_ms = max(created_ms, min(first - 1, response.at_us // 1000))
    due = beats(schedule, created_ms, max(planned_ms, created_ms))
    if firsts and not (asked_ms <= first <= (due[0] if due else first)):
        yield f"{job_id}: its first time is {first}, it was created at {created_ms}: {due[:1]}"
    named = set(beats(schedule, min(first - 1, created_ms), planned_ms))
    if is_immediate and first <= created_ms:
        named.update(firsts and [first])  # a pause withdraws a run that jitter delays
    elif (
        is_immediate
        and not timetable.skips
        and not any(is_excluded(schedule, at) for at in range(asked_ms, created_ms + 1))
    ):
        yield f"{job_id}: did not run immediately: created at {created_ms}, first at {first}"
    is_skipping = timetable.skips and planned_ms in named and total == len(named) - 1
    if total != len(named) and not is_skipping:  # that time is counted once it has passed
        yield (
            f"{job_id}: counts {total} times, its schedule names {len(named)} from {first} to"
            f" {planned_ms}: {timetable}"
        )


def judge_max_runs(seen: Timetables) -> Iterator[str]:
    """A timetable creates no more than `max_runs` occurrences."""
    for job_id, explained in seen.explained.items():
        answer = explained.answer
        bounds = [schedule.max_runs for schedule in seen.schedules(explained)]
        if None in bounds:
            continue
        left_out = sum(
            line.count
            for line in answer.past
            if line.fate == "skipped" and line.reason in ("overlap", "superseded")
            if _is_of(seen, job_id, line.execution_id)
        )
        made, most = answer.timetable.fired + left_out, max(bounds)
        if made > most:
            yield f"{job_id}: made {made} occurrences of at most {most}"


def _is_of(seen: Timetables, job_id: str, execution_id: str | None) -> bool:
    """Whether the timetable itself made an occurrence."""
    return execution_id is None or any(
        view.execution_id == execution_id for view in seen.of_origin(job_id, "timetable")
    )


def judge_pauses(seen: Timetables) -> Iterator[str]:
    """After an acknowledged pause no occurrence is created until a resume is sent.

    Leased executions continue, and a lease may be granted just before its due time. `checks.states`
    verifies exactly that an occurrence without a lease is withdrawn at once.
    """
    paused: dict[str, Responded] = {}
    doubtful: set[str] = set()
    ends_ms: dict[str, float] = defaultdict(lambda: inf)  # of the timed pauses that may be in force
    for event in seen.run.events:
        match event:
            case Requested(action="pause") if event.until_ms:
                ends_ms[event.job_id] = min(ends_ms[event.job_id], event.until_ms)
                if _is_doubtful(seen.answer(event)):
                    doubtful.add(event.job_id)
            case Requested(action="resume"):
                end_ms = ends_ms.pop(event.job_id, inf)
                before = paused.pop(event.job_id, None)
                if _is_doubtful(seen.answer(event)):
                    doubtful.add(event.job_id)
                elif before is not None and not event.catch_up and not seen.skewed:
                    yield from _ran_though_skipped(seen, before, event, end_ms)
            case Responded(status="changed" | "unchanged"):
                asked = next(
                    one
                    for one in seen.asked
                    if (one.source, one.number) == (event.source, event.number)
                )
                if asked.action == "pause" and asked.job_id not in doubtful:
                    paused.setdefault(asked.job_id, event)
            case Delivered(job_id=job_id) if job_id in paused:
                view = seen.run.executions.get(event.execution_id)
                late = event.nominal_ms * 1000 > _in_force_us(paused[job_id])
                late = late and (
                    event.due_ms < ends_ms[job_id]
                    or event.nominal_ms < _first_time_after(seen, job_id, ends_ms[job_id])
                )
                if late and view is not None and view.origin == "timetable":
                    yield f"{event.execution_id}: delivered in a pause since {paused[job_id].at_us}"


def _in_force_us(pause: Responded) -> int:
    """A lease may be granted just before its due time (reference/protocol/workers.md)."""
    return pause.at_us + MAX_LOOKAHEAD_MS * 1000


def _first_time_after(seen: Timetables, job_id: str, end_ms: float) -> float:
    """Return the earliest nominal time that may run after a timed pause.

    An overdue `after_end` run is due at once, so its nominal time is earlier by its jitter.
    """
    if (explained := seen.explained.get(job_id)) is not None:
        schedules = seen.schedules(explained)
    else:  # the job has ended
        answers = ((asked, seen.answer(asked)) for asked in seen.asked)
        schedules = [asked.schedule for asked, one in answers if one and one.job_id == job_id]
    jitters = [one.jitter_ms for one in schedules if getattr(one, "after_end", False)]
    return end_ms - max(jitters, default=0)


def _ran_though_skipped(
    seen: Timetables, pause: Responded, resume: Requested, end_ms: float
) -> Iterator[str]:
    """After a resume that skips, no occurrence from the pause runs."""
    explained = seen.explained.get(resume.job_id)
    if explained is None:
        return
    jitter_ms = max(schedule.jitter_ms for schedule in seen.schedules(explained))
    for view in seen.of_origin(resume.job_id, "timetable"):
        nominal_ms = instant_ms(view.nominal_at)
        if nominal_ms >= _first_time_after(seen, resume.job_id, end_ms):
            continue
        if _in_force_us(pause) < nominal_ms * 1000 < resume.judge_us - jitter_ms * 1000:
            yield f"{view.execution_id}: made, though it fell into a pause whose times are skipped"


def judge_skips(seen: Timetables) -> Iterator[str]:
    """No more times are skipped on request than were asked for, and each request takes one."""
    for job_id, explained in seen.explained.items():
        answers = [seen.answer(x) for x in seen.asked if (x.action, x.job_id) == ("skip", job_id)]
        certain = sum(one is not None and one.status == "changed" for one in answers)
        view = explained.answer.timetable
        taken = sum(line.count for line in explained.answer.past if line.reason == "requested")
        possible = certain + sum(map(_is_doubtful, answers)) + seen.inherited_skips(explained)
        if taken + view.skips > possible:
            yield f"{job_id}: skips {taken} and {view.skips} times, after {len(answers)} requests"
        was_undone = any((x.action, x.job_id) == ("unskip", job_id) for x in seen.asked)
        if view.skipped + view.missed + view.coalesced + view.skips < certain and not was_undone:
            yield f"{job_id}: {certain} skips were acknowledged: {view}"


def judge_triggers(seen: Timetables) -> Iterator[str]:
    """A trigger that was acknowledged makes one execution, which runs or is skipped."""
    by_request: dict[tuple[str, str], list[Responded]] = defaultdict(list)
    requests: dict[str, set[tuple[str, str]]] = defaultdict(set)
    for asked in seen.asked:
        if asked.action == "trigger":
            requests[asked.job_id].add((asked.source, asked.request_id))
            response = seen.answer(asked)
            if response is not None and response.executions:
                by_request[asked.source, asked.request_id].append(response)
    for request, answers in by_request.items():
        made = {execution for response in answers for execution in response.executions}
        repeated = {"skipped" if answers[0].status == "skipped" else "duplicate"}
        # Either status fits a repeat (reference/http.md), and only the execution shows the skip.
        if seen.forgets:
            repeated.add("duplicate")
            if answers[0].status == "duplicate":  # the archive may have been unavailable then
                repeated.add("skipped")
        if len(made) > 1 or any(response.status not in repeated for response in answers[1:]):
            yield f"{request}: made {sorted(made)}: {[response.status for response in answers]}"
        yield from _trigger_ran(seen, answers[0], made)
    for job_id, asked_for in requests.items():
        triggered = seen.of_origin(job_id, "trigger")
        if len(triggered) > len(asked_for):
            yield f"{job_id}: triggered {len(triggered)} times, asked for {len(asked_for)} times"


def _trigger_ran(seen: Timetables, first: Responded, made: Iterable[str]) -> Iterator[str]:
    explained = seen.explained.get(first.job_id)
    if explained is None:  # retention has removed it, or else it is not among the jobs either
        if first.job_id not in seen.run.jobs:
            yield f"{first.job_id}: triggered, and now unknown"
        return
    rules = {schedule.overlap for schedule in seen.schedules(explained)}
    cancelled = seen.run.jobs[first.job_id].state == "cancelled"
    for execution_id in made:
        view = seen.run.executions.get(execution_id)
        if view is None:
            yield f"{execution_id}: a trigger was acknowledged, now unknown"
            continue
        may_end = {"succeeded", "dead"}
        if rules != {"allow"}:
            may_end.add("skipped")
        if cancelled or "cancel_running" in rules:
            may_end.add("cancelled")
        if first.status == "skipped":
            may_end = {"skipped"}
        if view.state not in may_end:
            yield f"{execution_id}: a trigger was {first.status}, it is {view.state} {view.reason}"


def judge_backfills(seen: Timetables) -> Iterator[str]:
    """Every execution that a backfill reported exists, and no time succeeds twice unasked."""
    asked_again = {asked.job_id for asked in seen.asked if asked.again}
    for job_id in seen.executions.keys() - asked_again if not seen.forgets else ():
        views = [
            view for view in seen.executions[job_id] if view.origin and view.state == "succeeded"
        ]
        if len(set(map(_time_ms, views))) < len(views):
            yield f"{job_id}: a time has succeeded twice"
    for asked in seen.asked:
        response = seen.answer(asked)
        if asked.action != "backfill" or response is None:
            continue
        for execution_id in response.executions:
            view = seen.run.executions.get(execution_id)
            if view is None or not asked.start_ms <= _time_ms(view) <= asked.until_ms:
                yield f"{execution_id}: a backfill was acknowledged, now {view}"
            elif view.state == "skipped" and view.origin == "backfill":
                yield f"{execution_id}: a backfill was acknowledged, and left out: {view.reason}"


def judge_failures(seen: Timetables) -> Iterator[str]:
    """A dead letter pauses the timetables configured for that, and no others pause unasked."""
    asked_of = {asked.job_id for asked in seen.asked if asked.action in ("pause", "resume")}
    for job_id, explained in seen.explained.items():
        answer = explained.answer
        timetable = answer.timetable
        wants = {schedule.pause_on_failure for schedule in seen.schedules(explained)}
        if job_id in asked_of or len(wants) > 1:
            continue
        if timetable.paused is not None and wants == {False}:
            yield f"{job_id}: nobody has paused it: {timetable.paused}"
        # The backfill of an older time pauses nothing (reference/cron.md).
        died = [line for line in answer.past if line.state == "dead" and line.fate != "backfilled"]
        if died and timetable.paused is None and wants == {True} and not timetable.ended:
            yield f"{job_id}: goes on, though {died[-1].execution_id} is dead"


def judge_payloads(seen: Timetables) -> Iterator[str]:
    """All attempts of an execution are of one definition.

    It was current when the execution began, or when it was due and its schedule got other times.
    """
    handed: dict[str, list[PayloadDelivered]] = defaultdict(list)
    for one in seen.run.of(PayloadDelivered):
        handed[one.execution_id].append(one)
    for execution_id, deliveries in handed.items():
        payloads = {one.payload for one in deliveries}
        if len(payloads) > 1:
            yield f"{execution_id}: was delivered with the payloads {sorted(payloads)}"
        view = seen.run.executions.get(execution_id)
        if view is None or not view.attempts or view.attempts[0].number != 1:
            continue
        began_ms = instant_ms(view.attempts[0].claimed_at)
        payload = deliveries[0].payload
        asked = seen._by_payload.get(payload)
        if asked is None or asked.at_us > (began_ms + AHEAD_MS) * 1000:
            yield f"{execution_id}: payload {payload} at {began_ms}: nobody had sent it: {asked}"
        elif asked.source not in seen.uncertain:
            due_us = (instant_ms(view.nominal_at) - AHEAD_MS) * 1000
            fixed_us = [(began_ms - AHEAD_MS) * 1000, *_new_times_after(seen, view.job_id, due_us)]
            newest = _newest_before(seen, view.job_id, min(fixed_us))
            if payload < newest:
                yield f"{execution_id}: payload {payload}, begun at {began_ms} after {newest}"


def _new_times_after(seen: Timetables, job_id: str, instant_us: int) -> Iterator[int]:
    """When the changes of the timetable were sent that were acknowledged after a time."""
    present = None
    for asked in seen.asked:
        response = seen.answer(asked)
        is_stored = response is not None and response.status in ("created", "changed")
        if asked.schedule is not None and is_stored and response.job_id == job_id:
            if present not in (None, asked.schedule) and response.at_us >= instant_us:
                yield asked.judge_us
            present = asked.schedule


def _newest_before(seen: Timetables, job_id: str, instant_us: int) -> int:
    """The payload of the latest change that was acknowledged before a time."""
    newest = 0
    for asked in seen.asked:
        response = seen.answer(asked)
        if (
            asked.payload is not None
            and response is not None
            and response.job_id == job_id
            and response.status == "changed"
            and response.at_us < instant_us
        ):
            newest = max(newest, asked.payload)
    return newest


def judge_versions(seen: Timetables) -> Iterator[str]:
    """Each change has its own version. A conditional change follows the version it names."""
    latest: dict[str, int] = {}
    for asked in seen.asked:
        response = seen.answer(asked)
        if asked.action not in ADVANCES or response is None:
            continue
        certain = asked.source not in seen.uncertain
        before = latest.get(response.job_id or asked.job_id, 1)
        if response.status == "412" and certain and asked.if_version == before:
            yield f"{asked.job_id}: {asked.if_version} is refused as not the version"
        if response.status != "changed":
            continue
        expected = before + 1 if certain else max(before + 1, response.version)
        if asked.if_version is not None and not response.doubtful:
            expected = asked.if_version + 1
        if response.version != expected or response.version <= before:
            found = f"version {response.version} after {before}"
            yield f"{response.job_id}: {found}, upon {asked.if_version}"
        latest[response.job_id] = response.version


def judge_jitter(seen: Timetables) -> Iterator[str]:
    """Occurrences are due one constant share of the jitter after their nominal times."""
    for job_id, explained in seen.explained.items():
        schedules = seen.schedules(explained)
        answer: JobExplained = explained.answer
        offsets = {instant_ms(fire.due_at) - instant_ms(fire.nominal_at) for fire in answer.next}
        if len(schedules) > 1 or not offsets:
            continue
        if len(offsets) > 1 or not 0 <= min(offsets) <= schedules[0].jitter_ms:
            yield f"{job_id}: due {sorted(offsets)} ms after the nominal times"
        for view in seen.of_origin(job_id, "timetable"):
            due_ms, nominal_ms = instant_ms(view.due_at), instant_ms(view.nominal_at)
            if due_ms < nominal_ms + min(offsets) and not (
                seen.backfilled(job_id, nominal_ms) or seen.triggered(view.execution_id)
            ):
                yield f"{view.execution_id}: due at {view.due_at}, jitter {min(offsets)} ms"


def judge_cancels(seen: Timetables) -> Iterator[str]:
    """A job whose cancel was acknowledged is cancelled. At the end no timetable is active."""
    for asked in seen.asked:
        response = seen.answer(asked)
        if asked.action == "cancel" and response is not None and response.status != "404":
            state = seen.run.jobs[response.job_id].state
            if state == "active" or (response.status != "finished" and state != "cancelled"):
                yield f"{response.job_id}: cancel acknowledged ({response.status}), now {state}"
    for job in seen.run.final.jobs:
        if job.queue == QUEUE and job.state == "active":
            yield f"{job.job_id}: was cancelled in the end, and is active"


RULES = {
    "unnamed": judge_named,
    "accounting": judge_accounting,
    "max_runs": judge_max_runs,
    "pause": judge_pauses,
    "skip": judge_skips,
    "trigger": judge_triggers,
    "backfill": judge_backfills,
    "failure": judge_failures,
    "payload": judge_payloads,
    "version": judge_versions,
    "jitter": judge_jitter,
    "cancel": judge_cancels,
}
"""The checkers, by rule name."""
