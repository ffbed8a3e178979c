"""`on_end`: a task gets a job for each ending of another's, however that was created."""

import asyncio
import logging
from dataclasses import dataclass
from datetime import date, timedelta

import pytest

from support.deploy_checks import findings
from timeball import App, Cron, Debounce, Every, NonRetryable, Retry, Workflow, current_execution
from timeball.client import Ending, InvalidRequest, Limit, NotFound, Overloaded, Reaction, Worker
from timeball.client.cli.schedule_files.toml_reader import read_schedule_file
from timeball.client.cli.schedule_files.toml_writer import write_schedule_file
from timeball.client.tasks import endings
from timeball.testing import ImmediateCluster, RecordingCluster, SyncVirtualCluster, VirtualCluster

SECOND, HOUR = timedelta(seconds=1), timedelta(hours=1)
CARD = "4111-1111-1111-1111"


@dataclass
class Period:
    first: date
    days: int


class Money:
    def __init__(self, cents):
        self.cents = cents

    def __eq__(self, other):
        return self.cents == other.cents

    __hash__ = None


PERIOD = Period(date(2027, 1, 1), 7)


class Shop:
    """An app whose task `export` does what its argument `how` says."""

    def __init__(self, **options):
        self.app = app = App("shop", retry=Retry(max_attempts=2))
        self.endings, self.results = [], []

        @app.task(name="ended", queue="status")
        async def ended(ending: Ending) -> None:
            self.results.append(await ending.aresult())
            self.endings.append(ending)

        @app.task(name="export", on_end=ended, **options)
        async def export(report: int = 0, how: str = "return") -> Period:
            if how == "raise":
                raise ValueError("no rows")
            if how == "hang":
                await asyncio.sleep(86_400)
            if how == "suspend":
                await current_execution().sleep("wait", 24 * HOUR)
            return PERIOD

        self.ended, self.export = ended, export

    def seen(self):
        return [(each.args["report"], each.state, each.reason) for each in self.endings]


@pytest.fixture
async def shop():
    shop = Shop()
    async with VirtualCluster(tasks=shop.app) as shop.cluster:
        shop.client = shop.cluster.client()
        yield shop


# --- every ending --------------------------------------------------------------------------------


async def test_success_has_the_facts_of_a_status_row(shop):
    job = await shop.export.aenqueue(7)
    await shop.cluster.run_until_idle()
    (ending,) = shop.endings
    assert (ending.id, ending.task, ending.queue) == (job.id, "export", "default")
    assert (ending.args, shop.results) == ({"report": 7, "how": "return"}, [PERIOD])
    assert (ending.state, ending.reason, ending.error_type) == ("succeeded", "", "")
    assert ending.scheduled_at <= ending.finished_at <= shop.cluster.now


async def test_result_is_not_decoded_by_another_apps_task_of_that_name(shop):
    @App("crm").task(name="export")
    async def export() -> None: ...

    await shop.export.aenqueue(7)
    await shop.cluster.run_until_idle()
    assert shop.results == [PERIOD]


async def test_dead_job_reacts_after_its_last_attempt_and_again_after_a_replay(shop):
    job = await shop.export.aenqueue(7, "raise")
    await shop.cluster.run_until_idle()
    await shop.client.replay([job.id])
    await shop.cluster.run_until_idle()
    assert shop.seen() == [(7, "dead", "attempts_exhausted:failed")] * 2
    first, second = shop.endings
    assert (first.error_type, first.message, shop.results[0]) == ("ValueError", "no rows", None)
    assert (first.id, first.finished_at < second.finished_at) == (second.id, True)


@pytest.mark.parametrize(
    ("how", "options", "force", "state", "reason"),
    [
        ("return", {"delay": HOUR}, False, "cancelled", ""),
        ("hang", {}, False, "cancelled", ""),
        ("suspend", {"cleanup_timeout": HOUR}, True, "cancelled", ""),
        ("suspend", {"cleanup_timeout": HOUR}, False, "cancelled", ""),
        ("return", {"queue": "unserved", "expires_after": SECOND}, None, "skipped", "expired"),
        ("hang", {"deadline": SECOND}, None, "cancelled", "deadline_exceeded"),
        ("suspend", {"deadline": SECOND}, None, "cancelled", "deadline_exceeded"),
        ("hang", {"timeout": SECOND}, None, "dead", "attempts_exhausted:timed_out"),
    ],
)
async def test_each_way_to_end_reacts_once(shop, how, options, force, state, reason):
    job = await shop.export.with_options(**options).aenqueue(7, how)
    await shop.cluster.advance(seconds=20)
    if force is not None:
        await job.cancel(force=force)
    await shop.cluster.advance(seconds=60)
    assert shop.seen() == [(7, state, reason)]


async def test_job_whose_worker_is_lost_reacts(shop):
    await shop.export.with_options(queue="far", retry=Retry(max_attempts=1)).aenqueue(7)
    await shop.client.claim(worker="lost", queue="far", lease_ms=1_000)
    await shop.cluster.run_until_idle()
    assert shop.seen() == [(7, "dead", "attempts_exhausted:lease_expired")]


# --- however the job is created ------------------------------------------------------------------


async def test_child_follow_up_rerun_continuation_and_call_by_name_react(shop):
    @shop.app.task
    async def parent() -> None:
        run = current_execution()
        await run.call("child", shop.export.step(1))
        run.follow_up(shop.export.step(2))

    async with Worker(shop.client, tasks=[parent]):
        await parent.aenqueue()
        job = await shop.client.enqueue_task("export", {"report": 3})
        await shop.export.asend_or_start("key", "topic", args=(4,))
        await shop.cluster.run_until_idle()
    await shop.client.rerun(job.job_id, args={"report": 5})
    await shop.client.continue_execution(job.execution_id)
    await shop.cluster.run_until_idle()
    assert sorted(shop.seen()) == [(n, "succeeded", "") for n in (1, 2, 3, 3, 4, 5)]


async def test_every_step_of_a_workflow_reacts_also_one_that_never_gets_a_job(shop):
    failing = shop.export.step(1, "raise")
    run = await Workflow(shop.export.step(2).after(failing)).aenqueue()
    waiting = shop.export.with_options(delay=HOUR).step(3)
    await (await Workflow(shop.export.step(4).after(waiting)).aenqueue()).cancel()
    await shop.cluster.run_until_idle()
    states = [(1, "dead"), (2, "skipped"), (3, "cancelled"), (4, "cancelled")]
    assert [each[:2] for each in sorted(shop.seen())] == states
    own = [each for each in shop.endings if each.workflow_id == run.id]
    first, second = sorted(own, key=lambda each: each.args["report"])
    assert (bool(first.id), second.id, second.reason.split(":")[0]) == (True, "", "parent_failed")


async def test_argument_that_is_another_steps_output_is_in_the_ending(shop):
    @shop.app.task(on_end=shop.ended)
    def mail(period: Period, *others: Period) -> None: ...

    async with Worker(shop.client, tasks=[mail]):
        output, own = shop.export.step().output, Period(PERIOD.first, 1)
        await Workflow(mail.step(output, output, own)).aenqueue()
        await shop.cluster.run_until_idle()
    assert shop.endings[-1].args == {"period": PERIOD, "others": (PERIOD, own)}


async def test_schedule_reacts_for_its_runs_but_not_for_those_that_it_skips_or_has_planned(shop):
    every = Every(10 * SECOND, overlap="skip")
    put = await shop.export.with_options(deadline=25 * SECOND).aput_schedule("n", every, 7, "hang")
    await shop.cluster.advance(seconds=50)
    await shop.client.cancel(put.job_id)
    await shop.cluster.advance(seconds=30)
    assert shop.seen() == [(7, "cancelled", "deadline_exceeded"), (7, "cancelled", "")]


async def test_declared_schedule_reacts_and_its_export_applies_without_a_change():
    shop = Shop(schedule=Cron("0 * * * *"))
    async with VirtualCluster(tasks=shop.app) as cluster:
        await cluster.advance(hours=1, seconds=1)
        schedules = [each async for each in cluster.client().schedules()]
    assert shop.seen() == [(0, "succeeded", "")]
    (read,) = read_schedule_file("f", write_schedule_file("", schedules).replace("code", "x"))[1]
    assert read.job.on_end == schedules[0].job.on_end == shop.export.options["on_end"]


async def test_debounced_job_reacts_once_with_its_last_arguments(shop):
    for report in (1, 2):
        await shop.export.with_options(debounce=Debounce(delay=SECOND, key="all")).aenqueue(report)
    await shop.cluster.run_until_idle()
    assert shop.seen() == [(2, "succeeded", "")]


async def test_moved_job_reacts_and_a_second_bulk_cancel_spares_the_reaction(shop):
    async def act(kind, **filters):
        action = await shop.client.start_bulk(kind, **filters)
        action = await shop.client.wait_for_bulk(action.bulk_id)
        return action.changed, [each.reason for each in action.left_alone]

    await shop.client.pause_queue("status")
    await shop.export.with_options(delay=HOUR).aenqueue(7)
    await act("move", queue="default", to_queue="status")
    assert await act("empty", queue="status") == (1, [])
    assert await act("empty", queue="status") == (0, ["reaction"])
    await shop.client.resume_queue("status")
    await shop.cluster.run_until_idle()
    assert [(each.args["report"], each.queue) for each in shop.endings] == [(7, "status")]
    await shop.client.pause_queue("status")
    await (await shop.export.aenqueue(8)).result()
    assert await act("cancel", task="ended") == (1, [])


async def test_deploy_that_adds_on_end_keeps_idempotency_keys_valid(shop):
    keyed = shop.export.with_options(idempotency_key="once")
    first = await keyed.with_options(on_end=None).aenqueue(7)
    assert (await keyed.aenqueue(7)).id == first.id
    flows = [Workflow(x.step(7)) for x in (shop.export.with_options(on_end=None), shop.export)]
    runs = [await shop.client.create_workflow(x.steps, idempotency_key="flow") for x in flows]
    assert runs[0].workflow_id == runs[1].workflow_id


async def test_batches_end_and_react():
    app, calls = App("shop"), []

    @app.batch(size=10)
    def ended(endings: list[Ending]) -> None:
        calls.append([(each.args["periods"].days, each.state) for each in endings])

    @app.batch(size=10, on_end=ended)
    def index(periods: list[Period]) -> list[Exception | None]:
        return [NonRetryable("empty") if not each.days else None for each in periods]

    async with VirtualCluster(tasks=app) as cluster:
        await index.aenqueue_many([(Period(PERIOD.first, days),) for days in range(3)])
        await cluster.run_until_idle()
    assert list(map(sorted, calls)) == [[(0, "dead"), (1, "succeeded"), (2, "succeeded")]]


# --- the arguments -------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [ImmediateCluster, RecordingCluster, SyncVirtualCluster])
def test_one_function_gets_the_arguments_of_several_tasks_as_they_would(kind):
    app, seen, text = App("shop"), [], "x" * 100_000
    app.codec(Money, lambda money: money.cents, Money)

    @app.task
    def ended(ending: Ending) -> None:
        seen.append((ending.args, ending.result()))

    @app.task(on_end=ended)
    def export(period: Period, day: date, stored: str, copies: int = 2) -> date:
        return day

    @app.task(on_end=ended)
    def pay(amount: Money, /, *days: date, **others) -> None: ...

    with kind(tasks=app if kind is SyncVirtualCluster else ()) as cluster:
        export.enqueue(PERIOD, PERIOD.first, text)
        cluster.run_until_idle()
        pay.enqueue(Money(5), PERIOD.first, raw=b"\0")
        cluster.run_until_idle()
    assert seen == [
        ({"period": PERIOD, "day": PERIOD.first, "stored": text, "copies": 2}, PERIOD.first),
        ({"amount": Money(5), "days": (PERIOD.first,), "raw": b"\0"}, None),
    ]


def test_hooks_and_recorded_jobs_of_a_reaction_have_its_ending():
    shop, hooked = Shop(), []
    shop.ended.before_run(lambda run: hooked.append((run.arguments, run.headers)))
    with RecordingCluster(shop.app) as cluster:
        shop.export.with_options(headers={"tenant": "acme"}).enqueue(7).cancel()
        (recorded,) = cluster.enqueued(shop.ended)
        cluster.run_due()
    assert hooked == [(recorded.args, {"tenant": "acme"})]
    assert recorded.args == {"ending": shop.endings[0]}


async def test_arguments_that_do_not_fit_or_whose_task_is_gone_arrive_as_stored(shop):
    for task in ("export", "removed"):
        call = {"task": task, "args": {"report": "seven"}, "headers": {"timeball-app": "shop"}}
        job = await shop.client.create(payload=call, queue="far", on_end=shop.ended)
        await shop.client.cancel(job.job_id)
        await shop.cluster.run_until_idle()
    assert [x.args for x in shop.endings] == [{"report": "seven", "how": "return"}, call["args"]]
    last = await anext(shop.client.search_executions(task="ended", state="finished"))
    assert "has no task 'removed'" in last.warnings[0]


async def test_worker_imports_the_modules_of_its_app_to_find_the_ended_task(shop, monkeypatch):
    """A handler's process begins with only the module of the reacting task."""
    imported = []
    monkeypatch.setattr(endings, "import_module", imported.append)
    shop.app.include = ("shop.exports",)
    job = await shop.client.create(payload={"task": "t", "args": {}}, queue="q", on_end=shop.ended)
    await shop.client.cancel(job.job_id)
    await shop.cluster.run_until_idle()
    assert set(imported) == {"shop.exports"}


@pytest.mark.parametrize("is_marked", [True, False])
async def test_sensitive_argument_is_masked_in_the_reaction_too(caplog, is_marked):
    """A job from before its task called the argument sensitive has no mark."""

    def release(sensitive):
        app = App("shop", retry=Retry(max_attempts=1))

        @app.task(name="ended")
        def ended(ending: Ending) -> None:
            logging.getLogger("shop").warning("ended: %s", ending.args)
            raise ValueError(f"{ending.args['card'] == CARD} {ending.args['card']}")

        @app.task(name="pay", on_end=ended, sensitive=sensitive)
        def pay(customer: int, card: str) -> None:
            raise ValueError(card)

        return app, pay

    async with VirtualCluster() as cluster:
        client = cluster.client()
        await release(["card"] * is_marked)[1].aenqueue(7, CARD)
        async with Worker(client, tasks=release(["card"])[0]):
            await cluster.run_until_idle()

        async def search(**args):
            return [x async for x in client.search_executions(task="ended", state="any", args=args)]

        (found,) = await search(customer=7)
        shown = [found, await client.job(found.job_id, show_sensitive=False)]
        shown += [x async for x in client.jobs()] + [x async for x in client.dead()]
        assert await search(card=CARD) == []
    assert found.attempts[0].message == "True ***"
    assert "'card': '***'" in caplog.text
    assert CARD not in f"{shown} {caplog.text}"


# --- the reacting task ---------------------------------------------------------------------------


async def test_reaction_has_the_options_of_its_task_except_an_expiry_and_a_deadline():
    app, attempts = App("shop", expires_after=SECOND, deadline=SECOND), []
    retry, mail = Retry(max_attempts=3, initial=HOUR / 2), app.limit("mail", max_concurrency=1)

    @app.task(queue="status", priority=8, retry=retry, timeout=HOUR, tags=["a"], limits=[mail])
    def ended(ending: Ending) -> None:
        attempts.append(current_execution().attempt)
        raise ConnectionError

    @app.task(on_end=ended)
    def export() -> None: ...

    async with VirtualCluster(tasks=app) as cluster:
        await export.aenqueue()
        await cluster.run_until_idle()
        (job,) = [each async for each in cluster.client().jobs(queue="status")]
    assert attempts == [1, 2, 3]
    assert (job.priority, job.timeout_ms, job.tags) == (8, 3_600_000, ("a",))
    assert [use.name for use in job.limits] == ["mail"]


def takes_ending(ending: Ending) -> None: ...
def takes_number(report: int) -> None: ...
def takes_two(ending: Ending, report: int) -> None: ...


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (takes_number, {}, "must take one argument"),
        (takes_two, {}, "must take one argument"),
        (lambda: None, {}, "must take one argument"),
        (takes_ending, {"debounce": Debounce(delay=SECOND, key="all")}, "remove its debounce"),
        (takes_ending, {"idempotency_key": "k"}, "remove its idempotency_key"),
        (takes_ending, {"on_end": Reaction("other")}, "remove its on_end"),
        (takes_ending, {"limits": [Limit("api").per("ending.task")]}, "a fixed key and cost"),
    ],
)
def test_task_that_cannot_react_is_refused_at_the_definition(function, options, message):
    app = App("shop")
    with pytest.raises(TypeError, match=f"cannot be used for on_end: .*{message}"):
        app.task(name="export", on_end=app.task(**options)(function))(takes_number)


def test_plain_function_is_refused():
    with pytest.raises(TypeError, match=r"on_end takes a function with @app\.task"):
        App("shop").task(on_end=takes_ending)(takes_number)


async def test_reactions_that_pile_up_stop_their_jobs_and_so_leave_room_for_others(shop):
    await shop.client.update_queue("status", max_pending=1)
    await shop.client.pause_queue("status")
    await (await shop.export.aenqueue(1)).result()
    with pytest.raises(Overloaded, match="queue 'status'"):
        await shop.export.aenqueue(2)
    await (await shop.export.with_options(on_end=None).aenqueue(3)).result()


async def test_queue_that_the_cluster_does_not_serve_is_refused():
    async with VirtualCluster(queues=["default"]):
        with pytest.raises(NotFound, match=r"on_end\.queue"):
            await Shop().export.aenqueue(1)


async def test_job_that_calls_no_task_is_refused(shop):
    with pytest.raises(InvalidRequest, match="on_end: needs a payload like"):
        await shop.client.create(payload=7, on_end=shop.ended)
    steps = Workflow(shop.export.step()).steps
    with pytest.raises(InvalidRequest, match="on_end: has no effect on a job with `steps`"):
        await shop.client.put_job("n", schedule=Every(HOUR), steps=steps, on_end=shop.ended)


async def test_deploy_check_finds_jobs_and_reactions_whose_reacting_task_is_gone():
    shop, app = Shop(), App("shop")
    export = app.task(name="export")(shop.export.function)
    changed = App("shop").task(name="ended", queue="status")(takes_number)
    async with VirtualCluster() as cluster:
        client, job = cluster.client(), await shop.export.aenqueue(7)
        assert await findings(client, shop.export, shop.ended) == ""
        assert "error: as on_end of export: the new code has no" in await findings(client, export)
        await job.cancel()
        assert await findings(client, shop.export, shop.ended) == ""
        assert "takes no Ending" in await findings(client, export, changed)


async def test_blocking_result_in_the_loop_of_a_test_names_aresult(shop):
    await shop.export.aenqueue(7)
    await shop.cluster.run_until_idle()
    with pytest.raises(RuntimeError, match="aresult"):
        shop.endings[0].result()
