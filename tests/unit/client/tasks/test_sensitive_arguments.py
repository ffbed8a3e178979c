"""Sensitive arguments: marked in every job, and masked in lists, errors and logs."""

import dataclasses
from typing import Literal

import msgspec
import pytest

from support.tasks import sensitive as pay
from timeball.client import (
    App,
    Conflict,
    Every,
    InvalidArguments,
    InvalidRequest,
    Limit,
    Worker,
    Workflow,
    current_execution,
    task,
)
from timeball.client.cli.execution_views import payload_of
from timeball.client.definitions.sensitive import Masker, masked_payload
from timeball.client.handlers.outcomes import failed
from timeball.client.testing import VirtualCluster
from timeball.cluster.search import arguments as server

CARD = "4242 4242 4242 4242"
MASKED = {"order": 7, "card": "***"}


@pytest.fixture
async def client():
    async with VirtualCluster(patience_s=60) as cluster:
        yield cluster.client()


@task(sensitive=["card"], queue="pay")
async def charge(order: int, card: str) -> None:
    """No worker runs it."""


def test_payload_is_unchanged_without_sensitive_arguments():
    plain = task(charge.function)
    assert msgspec.to_builtins(plain.envelope(7, "x")) == {
        "task": "charge",
        "args": {"order": 7, "card": "x"},
    }


@pytest.mark.parametrize(
    ("names", "message"),
    [(["crad"], "did you mean 'card'"), ("card", "takes a list"), (["card.number"], "no such")],
)
def test_unknown_name_is_rejected(names, message):
    with pytest.raises(TypeError, match=message):
        task(sensitive=names)(charge.function)


def test_apps_names_apply_to_the_tasks_that_take_them():
    def marked(**options):
        return App("a", sensitive=["card", "password"]).task(**options)(charge.function).sensitive

    assert marked() == ("card",)
    assert marked(sensitive=["order"]) == ("card", "order")
    assert marked(sensitive=None) == ()


async def test_every_kind_of_job_is_masked_in_lists_and_whole_by_its_id(client):
    @task
    async def parent() -> None:
        current_execution().follow_up(charge.step(7, CARD))

    await charge.submit(client, 7, CARD)
    await charge.submit_many(client, [(7, CARD)])
    await Workflow(charge.step(7, CARD)).submit(client)
    await client.put_job(
        "hourly", schedule=Every(interval_ms=3_600_000), payload=charge.envelope(7, CARD)
    )
    async with Worker(client, tasks=[parent]):
        await (await parent.submit(client)).result()
    jobs = [job async for job in client.jobs(task="charge")]
    assert len(jobs) == 5
    for job in [*jobs, *[each.job async for each in client.schedules()]]:
        assert (job.payload["args"], job.summary) == (MASKED, "order=7, card=***")
        assert (await client.job(job.job_id, show_sensitive=True)).payload["args"]["card"] == CARD


@pytest.mark.parametrize("size", [0, 100_000], ids=["small payload", "large payload"])
async def test_keys_and_tags_that_repeat_the_value_are_masked_but_keep_working(client, size):
    payload = {"task": "t", "args": {"card": CARD, "file": "x" * size}, "sensitive": ["card"]}
    job = {"payload": payload, "idempotency_key": f"pay {CARD}", "tags": [CARD, "eu"]}
    first, again = await client.create(**job), await client.create(**job)
    [listed] = [each async for each in client.jobs(tag=CARD)]
    assert (listed.idempotency_key, listed.tags) == ("pay ***", ("***", "eu"))
    assert again.job_id == first.job_id
    assert (await client.job(first.job_id, show_sensitive=True)).idempotency_key == f"pay {CARD}"


async def test_conflict_does_not_quote_a_key_that_repeats_the_value(client):
    job = {"schedule": Every(interval_ms=3_600_000), "payload": charge.envelope(7, CARD)}
    await client.put_job("hourly", partition_key=CARD, **job)
    with pytest.raises(Conflict, match=r"with '\*\*\*' and ''"):
        await client.put_job("hourly", **job)


async def test_job_made_by_hand_gets_a_warning_if_a_limit_shows_the_value(client):
    limits = [Limit("a").key("eu"), Limit("b").key(CARD)]
    (warning,) = (await client.create(payload=charge.envelope(7, CARD), limits=limits)).warnings
    assert warning.startswith("limits[1]: its key or cost shows a sensitive argument")


async def test_job_of_a_task_masks_what_it_gets_of_a_sensitive_argument_or_its_default(client):
    unmarked = task(queue="pay")(charge.function)

    @task(sensitive=["card"])
    async def parent(card: str = CARD) -> None:
        await unmarked.aenqueue(7, card)

    async with Worker(client, tasks=[parent]):
        await (await parent.submit(client)).result()
    assert [job.payload["args"] async for job in client.jobs(task="charge")] == [MASKED]


async def test_lists_keep_a_payload_that_is_no_task_call(client):
    payload = {"sensitive": ["email"], "email": "ann@example.com"}
    await client.create(payload=payload)
    assert [job.payload async for job in client.jobs()] == [payload]


async def test_masked_payload_is_never_stored(client):
    created = await charge.submit(client, 7, CARD)
    [listed] = [job async for job in client.jobs()]
    with pytest.raises(InvalidRequest, match="mask of a sensitive argument"):
        await client.create(payload=listed.payload)
    with pytest.raises(InvalidRequest, match="mask of a sensitive argument"):
        await client.update_job(created.job_id, payload=listed.payload)


async def test_idempotency_key_matches_a_job_from_before_the_mark(client):
    before = task(queue="pay", idempotency_key="k")(charge.function)
    first = await before.submit(client, 7, CARD)
    again = await charge.with_options(idempotency_key="k").submit(client, 7, CARD)
    assert again.job_id == first.job_id


@pytest.mark.parametrize("value", [41, 4242424242])
def test_validation_errors_do_not_quote_the_value(value):
    @task(sensitive=["card"])
    def charge(order: int, card: Literal[1, 2]) -> None: ...

    with pytest.raises(InvalidRequest, match=r"charge.card: Invalid enum value \*\*\*$"):
        charge.envelope(7, value)
    with pytest.raises(InvalidArguments, match=r"value \*\*\*$"):
        charge.arguments({"order": 7, "card": value})


@pytest.mark.parametrize("marked", [True, False])
@pytest.mark.parametrize(
    "failing", [pay.in_loop, pay.in_thread, pytest.param(pay.in_process, marks=pytest.mark.slow)]
)
async def test_worker_masks_errors_and_logs(client, caplog, failing, marked):
    by_hand = {"task": failing.name, "args": {"order": 19876, "card": CARD, "pin": 9876}}
    payload = failing.envelope(**by_hand["args"]) if marked else by_hand
    async with Worker(client, tasks=[failing]):
        created = await client.create(payload=payload, **failing.options)
        [attempt] = (await client.wait(created.execution_id)).attempts
    assert attempt.message == "'***' and pin *** declined for order 19876"
    assert "charging *** with *** for order 19876" in attempt.output
    for text in (attempt.backtrace, attempt.output, caplog.text):
        assert "KeyError: '***'" in text
        assert CARD not in text
    assert CARD not in str([vars(record) for record in caplog.records])


async def test_error_is_masked_before_it_leaves_the_worker(client):
    """The node masks errors too, so the stored attempt does not show this."""
    reports = []

    @task(sensitive=["card"])
    async def decline(card: str) -> None:
        reports.append(failed(ValueError(f"{card} declined"), current_execution()))

    async with Worker(client, tasks=[decline]):
        await (await decline.submit(client, CARD)).result()
    assert [one.message for one in reports] == ["*** declined"]
    assert CARD not in reports[0].backtrace


@dataclasses.dataclass
class Login:
    user: str
    secret: bytes


@pytest.mark.parametrize(
    ("value", "text", "masked"),
    [
        (123, "cvv=123, order 51234", "cvv=***, order 51234"),
        (1, "attempt 1 of 3", "attempt 1 of 3"),
        (73_519, "73,519 can never fit", "*** can never fit"),
        ("sk-live-0123456789abcdef", "'sk-live-01...abcdef' sk-live…", "'***...***' ***…"),
        ("k" + "0123456789" * 9, "got 'k" + "0123456789" * 5, "got '***"),
        ("https://example.com/hook/T0", "https://example.com/up", "https://example.com/up"),
        (["u" * 45 + "first", "u" * 45 + "2nd"], "u" * 45 + "2nd", "***"),
        ("it's\\mine", repr(repr("it's\\mine")), "'\"***\"'"),
        ({"ann@example.com": {"salary": 1}}, "ann@example.com: salary", "***: salary"),
        (True, "True", "True"),
        ({"a": ["hunter22"]}, "xhunter22x", "x***x"),
        ("p@ss wörd", "?p=p%40ss+w%C3%B6rd p@ss w\\u00f6rd", "?p=*** ***"),
        ("line one\nline two", "| line one\n| line two", "| ***\n| ***"),
        (b"\xffsecret", repr(b"\xffsecret"), "b'***'"),
        (Login("annabel", b"\xffkey"), r"annabel sent b'\xffkey'", "*** sent b'***'"),
    ],
)
def test_values_are_found_as_programs_write_them(value, text, masked):
    assert Masker(["x"], {"x": value, "other": text}).mask(text) == masked


@pytest.mark.parametrize(
    "payload",
    [
        {"task": "t", "args": {"a": 1, "b": 2}, "sensitive": ["a", "c", 5]},
        {"task": "t", "args": [1], "sensitive": "a"},
        {"a": 1, "b": 2, "sensitive": ["a"]},
        {"a": 1, "sensitive": True},
        ["sensitive"],
    ],
)
def test_client_and_server_mask_alike(payload):
    by_server = server.masked_payload(msgspec.msgpack.encode(payload))
    assert masked_payload(payload) == msgspec.msgpack.decode(by_server)


async def test_update_with_the_tags_from_a_list_keeps_their_values(client):
    tags = ("of:ann@example.com", "of:bob@example.com", "card:****4242")
    args = {"to": ["ann@example.com", "bob@example.com"]}
    await client.create(payload={"task": "mail", "args": args, "sensitive": ["to"]}, tags=tags)
    (listed,) = [job async for job in client.jobs()]
    await client.update_job(listed.job_id, tags=[*listed.tags, "seen"])
    assert set((await client.job(listed.job_id, show_sensitive=True)).tags) == {*tags, "seen"}


async def test_show_sensitive_works_for_an_updated_job_whose_header_is_masked(client):
    job = await charge.with_options(headers={"card": CARD}).submit(client, 7, CARD)
    await client.update_job(job.job_id, priority=9)
    async with Worker(client, tasks=[charge]):
        await job.result()
    payload = await payload_of(client, await client.execution(job.execution_id), True)
    assert payload["args"]["card"] == CARD
