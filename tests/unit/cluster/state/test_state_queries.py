"""Pages of records by cursor."""

import pytest

from timeball.cluster.state import queries
from timeball.cluster.state.model.records import ExecutionState, JobState
from timeball.cluster.state.queries import DeadFilter
from timeball.cluster.state.schema.definitions import Cron, RetryPolicy, Timetable
from timeball.cluster.state.schema.operations import Advance, AdvanceTimetables, NewJob


def walk(list_page, **arguments):
    """Return all pages in order."""
    pages, after = [], None
    while True:
        page = list_page(after=after, **arguments)
        pages.append(page.items)
        after = page.next_after
        if after is None:
            return pages


def jobs_in(pages):
    return [record.id for page in pages for record in page]


@pytest.fixture
def many(log):
    """Jobs over many entries far apart, so over several shards."""
    holds = []
    for _ in range(10):
        holds += [(one.job, one.nominal_ms) for one in log.create_all(*[NewJob("q", b"")] * 3)]
        for _ in range(20):
            log.apply()
    return holds


def test_jobs_are_listed_newest_first_in_pages(log, many):
    pages = walk(log.machine.list_jobs, limit=4)
    assert jobs_in(pages) == [job for job, _ in reversed(many)]
    assert [len(page) for page in pages] == [4] * 7 + [2]


def test_exactly_full_last_page_has_no_next_page(log, many):
    assert [len(page) for page in walk(log.machine.list_jobs, limit=30)] == [30]


def test_created_and_deleted_jobs_do_not_shift_list_pages(log, many):
    log.settings(keep_finished=0)
    first = log.machine.list_jobs(limit=10)
    log.create()
    log.cancel((first.next_after, 0))
    assert log.machine.job(first.next_after) is None
    rest = walk(
        lambda after, limit: log.machine.list_jobs(after=after or first.next_after, limit=limit),
        limit=7,
    )
    assert jobs_in([first.items, *rest]) == [job for job, _ in reversed(many)]


def test_jobs_are_filtered_by_queue_and_state(log):
    mail, sms = log.create(queue="mail"), log.create(queue="sms")
    log.cancel(sms)
    assert jobs_in([log.machine.list_jobs(queue="mail").items]) == [mail[0]]
    assert jobs_in([log.machine.list_jobs(state=JobState.CANCELLED).items]) == [sms[0]]
    assert log.machine.list_jobs(queue="mail", state=JobState.CANCELLED).items == []


def test_job_list_page_scans_a_bounded_number_of_records(log, many, monkeypatch):
    monkeypatch.setattr(queries, "MAX_SCANNED", 8)
    pages = walk(log.machine.list_jobs, limit=4, queue="none such")
    assert pages == [[]] * 4


def test_executions_are_listed_by_job_then_nominal_time_newest_first(log):
    job, first_ms = log.create(timetable=Timetable((Cron("* * * * *"),)))
    nominals = [first_ms + step for step in range(1, 6)]
    log.apply(AdvanceTimetables([Advance(job, 1, first_ms, nominals, nominals[-1])]))
    newer = log.create()
    log.cancel(newer)
    pages = walk(log.machine.list_executions, limit=2)
    places = [(one.job.id, one.nominal_ms) for page in pages for one in page]
    assert places == [newer, *((job, at) for at in reversed([first_ms, *nominals]))]
    scheduled = walk(log.machine.list_executions, limit=4, state=ExecutionState.SCHEDULED)
    assert [len(page) for page in scheduled] == [4, 2]
    assert log.machine.list_executions(queue="other").items == []


def test_dead_letters_are_listed_most_recent_first(log):
    holds = []
    for burst in range(3):
        batch = [log.claimed(queue=f"q{burst}") for _ in range(3)]
        for hold, token in reversed(batch):
            log.fail(hold, token, non_retryable=True)
        holds += [hold for hold, _ in batch]
        log.pass_ms(1)
    pages = walk(log.machine.list_dead, limit=2)
    assert [(one.job.id, one.nominal_ms) for page in pages for one in page] == holds[::-1]
    of_one = log.machine.list_dead(wanted=DeadFilter(queue="q1"))
    assert [one.job.queue for one in of_one.items] == ["q1"] * 3


def test_replay_between_dead_letter_pages_skips_no_other_letter(log):
    holds = []
    for _ in range(4):
        hold, token = log.claimed()
        log.fail(hold, token, non_retryable=True)
        holds.append(hold)
    first = log.machine.list_dead(limit=2)
    log.replay(holds[2])
    rest = log.machine.list_dead(after=first.next_after)
    assert [(one.job.id, one.nominal_ms) for one in rest.items] == [holds[1], holds[0]]


@pytest.fixture
def dead_letters(log):
    """Dead letters of every kind, one per millisecond, by the name of their cause."""
    plain = {"error_type": "", "queue": "mail", "fatal": False, "retry": RetryPolicy(1)}
    kinds = {
        "failed": {"error_type": "KeyError"},
        "other error": {"error_type": "KeyErrors"},
        "other queue": {"error_type": "KeyError", "queue": "sms"},
        "silent": {},
        "fatal": {"fatal": True},
        "by policy": {
            "error_type": "Poison",
            "retry": RetryPolicy(9, non_retryable_errors=("Poison",)),
        },
        "expired": None,
    }
    found = {}
    for name, differing in kinds.items():
        kind = {**plain, **(differing or {})}
        hold, token = log.claimed(queue=kind["queue"], retry=kind["retry"])
        if differing is None:
            log.expire(hold, token)
        else:
            log.fail(hold, token, error_type=kind["error_type"], non_retryable=kind["fatal"])
        found[name] = hold
        log.pass_ms(1)
    return found


@pytest.mark.parametrize(
    ("wanted", "names"),
    [
        ({"error_type": "KeyError"}, ["failed", "other queue"]),
        ({"error_type": "KeyError", "queue": "mail"}, ["failed"]),
        ({"error_type": ""}, ["silent", "fatal", "expired"]),
        ({"reason": "non_retryable"}, ["fatal"]),
        ({"reason": "non_retryable_error"}, ["by policy"]),
        ({"reason": "attempts_exhausted:lease_expired"}, ["expired"]),
        ({"reason": "attempts_exhausted:timed_out"}, []),
        (
            {"reason": "attempts_exhausted"},
            ["failed", "other error", "other queue", "silent", "expired"],
        ),
    ],
)
def test_dead_letters_are_filtered_by_reason_and_error(log, dead_letters, wanted, names):
    found = log.machine.list_dead(wanted=DeadFilter(**wanted)).items
    assert [(one.job.id, one.nominal_ms) for one in found] == [dead_letters[n] for n in names[::-1]]


def test_dead_letters_are_filtered_by_job_and_time_of_failure(log, dead_letters):
    def held(**wanted):
        found = log.machine.list_dead(wanted=DeadFilter(**wanted)).items
        return [(one.job.id, one.nominal_ms) for one in found]

    holds = list(dead_letters.values())
    assert held(job=holds[2][0]) == [holds[2]]
    died_ms = log.execution(holds[3]).finished_ms
    assert held(died_after_ms=died_ms) == holds[3:][::-1]
    assert held(died_before_ms=died_ms) == holds[:3][::-1]
    assert held(died_after_ms=died_ms, died_before_ms=died_ms + 1) == [holds[3]]
    assert held(died_after_ms=log.now_ms) == []


def test_filtered_dead_letter_page_scans_a_bounded_number_of_records(
    log, dead_letters, monkeypatch
):
    monkeypatch.setattr(queries, "MAX_SCANNED", 3)
    wanted = DeadFilter(reason="attempts_exhausted:failed", queue="mail", error_type="KeyError")
    pages = walk(log.machine.list_dead, wanted=wanted)
    assert [len(page) for page in pages] == [0, 0, 1]


def test_dead_letter_list_stops_scanning_at_died_after(log, dead_letters, monkeypatch):
    monkeypatch.setattr(queries, "MAX_SCANNED", 3)
    wanted = DeadFilter(died_after_ms=log.execution(dead_letters["by policy"]).finished_ms)
    assert [len(page) for page in walk(log.machine.list_dead, wanted=wanted)] == [2]
