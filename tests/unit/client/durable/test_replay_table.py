"""Each row of the reference's table of replays has the results that it states, and a remedy.

A case is a task that reads live data through `live(before, after)`. The data changes while the task
waits for the last time. The usual remedy is to read it in a checkpoint.
"""

from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from threading import Event

import pytest

from timeball.client import CheckpointMismatch, current_execution, task
from timeball.client.agents import checkpointed
from timeball.testing import RecordingCluster

PAGE = Path(__file__).parents[4] / "docs/reference/edge-cases/durable-tasks.md"
COLUMNS = "same code", "changed code", "`strict_replay`"
HOUR = timedelta(hours=1)
CASES = {}


def rows_of_page():
    """Return the results in each row, by its first cell."""
    table = PAGE.read_text("utf-8").partition(f"| the replay | {' | '.join(COLUMNS)} | remedy |\n")[
        2
    ]
    rows = [line.strip("| ").split(" | ") for line in table.partition("\n\n")[0].splitlines()[1:]]
    return {row[0]: dict(zip(COLUMNS, row[1:-1], strict=True)) for row in rows}


def row(text, answers=0):
    """Add a case of a row. It gets so many answers before the data changes."""

    def add(body):
        CASES[body.__name__] = text, body, answers
        return body

    return add


@task
def mail(text: str) -> None:
    pass


@checkpointed
def fetch(text: str) -> None:
    pass


@row("makes a new call, or reorders stored ones")
def added_and_reordered(run, live):
    for name in live("ab", "bca"):
        run.checkpoint(name, int)


@row("skips a stored call")
def skipped(run, live):
    for name in live("ab", "b"):
        run.checkpoint(name, int)


OTHER_ARGUMENTS = "passes other arguments to an enqueue, or to a name that is used once"


@row(OTHER_ARGUMENTS)
def other_arguments(run, live):
    run.checkpoint("price", str, live(1, 2))


@row(OTHER_ARGUMENTS)
def other_enqueue(_run, live):
    mail.enqueue(live("Monday", "Tuesday"))


@row("leaves a loop early in which it has only called `receive`", answers=2)
def waiting_loop(run, live):
    for _ in range(live(2, 1)):
        run.receive("answer")
    if live(False, True):
        run.checkpoint("ship", int)


@row("leaves a loop of reminders early, after a `receive` that timed out")
def reminders(run, live):
    for number in range(2):
        with suppress(TimeoutError):
            run.receive("answer", timeout=HOUR)
        if number == live(1, 0):
            break
        run.checkpoint("send reminder", int)
    if live(False, True):
        run.checkpoint("send thanks", int)


@row(
    'calls "update contact" in place of "create contact", before its only `receive`',
    answers=1,
)
def sign_up(run, live):
    run.checkpoint(live("create contact", "update contact"), int)
    run.receive("answer")


@row("passes other text to repeated `checkpointed` calls")
def other_text(_run, live):
    fetch("Good morning")
    fetch(live("It is Monday", "It is Tuesday"))


OTHER_QUESTION = (
    'calls "ask bob" in place of "ask ann", or "update 2" in place of "create 1", before a '
    "`receive`; or replaces any step before a `receive` whose name repeats"
)


@row(OTHER_QUESTION, answers=1)
def same_first_word(run, live):
    run.checkpoint(live("ask ann", "ask bob"), int)
    run.receive("answer")


@row(OTHER_QUESTION, answers=1)
def other_id(run, live):
    run.checkpoint(live("create 1", "update 2"), int)
    run.receive("answer")


@row(OTHER_QUESTION, answers=2)
def repeated_receive(run, live):
    run.checkpoint(live("create contact", "update contact"), int)
    for _ in range(2):
        run.receive("answer")


OTHER_ACTION = (
    'calls "pay 2" in place of "pay 1", or "send parcel" in place of "send receipt", between two '
    "receives of one name"
)


@row(OTHER_ACTION, answers=2)
def other_payment(run, live):
    for item in live([1, 2], [3, 2]):
        run.receive("answer")
        run.checkpoint(f"pay {item}", int)


@row(OTHER_ACTION, answers=2)
def parcel_for_receipt(run, live):
    run.receive("answer")
    run.checkpoint(live("send receipt", "send parcel"), int)
    run.receive("answer")


OTHER_ITEMS = (
    "passes other arguments to a name that repeats, or another id, URL or order to repeated "
    "`checkpointed` calls"
)


@row(OTHER_ITEMS)
def repeated_name(run, live):
    for item in live("ab", "bc"):
        run.checkpoint("price", str, item)


@row(OTHER_ITEMS)
def dated_url(_run, live):
    fetch("/rates")
    fetch(live("/rates/01-04", "/rates/01-05"))


@row(OTHER_ITEMS)
def other_order(_run, live):
    for text in live(["To Ann", "To Bob"], ["To Bob", "To Ann"]):
        fetch(text)


OTHER_TYPE = "finds a stored value of another type, or another kind of call"


@row(OTHER_TYPE)
def other_type(run, live):
    def price():
        return "free"

    price.__annotations__["return"] = int if live(False, True) else str
    run.checkpoint("price", price)


@row(OTHER_TYPE)
def other_kind(run, live):
    if live(False, True):
        run.sleep("pause", HOUR)
    else:
        run.checkpoint("pause", int)


def result_of(body, answers, column, is_remedied=False):
    def live(before, after):
        is_new = change.is_set()
        if is_remedied:
            is_new = current_execution().sync.checkpoint("live data", change.is_set)
        return after if is_new else before

    def main():
        run = current_execution().sync
        body(run, live)
        run.sleep("last wait", 4 * HOUR)

    def deployed(revision):
        made = task(main, name="main", revision=revision, strict_replay=column == COLUMNS[2])
        made.envelope()  # the cluster now uses it
        return made

    change = Event()
    with RecordingCluster(raise_errors=False) as cluster:
        job = deployed(1).enqueue()
        for _ in range(answers):
            job.send_message("answer")
        cluster.advance(3 * HOUR)
        assert (job.state(), cluster.errors) == ("suspended", [])
        change.set()
        deployed(2 if column == COLUMNS[1] else 1)
        cluster.advance(4 * HOUR)
        if cluster.errors:
            assert {type(each) for each in cluster.errors} == {CheckpointMismatch}
            return "refuses"
        assert job.state() == "succeeded"
        return "warns" if cluster.client().execution(job.id).warnings else "accepts"


def test_the_page_and_the_cases_have_the_same_rows():
    assert list(rows_of_page()) == list(dict.fromkeys(text for text, *_ in CASES.values()))


@pytest.mark.parametrize("case", CASES)
def test_a_replay_has_the_result_in_the_table_and_the_remedy_cures_it(case):
    text, body, answers = CASES[case]
    assert {x: result_of(body, answers, x) for x in COLUMNS} == rows_of_page()[text]
    assert result_of(body, answers, COLUMNS[2], is_remedied=True) == "accepts"
