"""The table of waits has every reason, and a schedule's health says what holds up its runs."""

import re
from pathlib import Path

import pytest

from support import waits
from support.stuck import QUEUE, SECOND, Site
from timeball.client import Cron, Worker
from timeball.client.cli import main
from timeball.client.messages import CheckpointWrite, NewStep, Suspension
from timeball.client.testing import VirtualCluster
from timeball.cluster.api.views.wait_reasons import CALLS, TURNS, why_it_waits
from timeball.cluster.health.wait_causes import Cause, OrdinaryWait
from timeball.cluster.services.scope import QueueScope, ScopedCall
from timeball.cluster.state.apply.waits import WaitKind

ROOT = Path(__file__).parents[3]


@pytest.fixture
async def site(tmp_path):
    async with VirtualCluster() as cluster, Site(cluster, tmp_path) as site:
        yield site


def test_the_table_has_every_reason():
    """`test_wait_reason_pages.py` checks each row on every page and in every command."""
    # A paused schedule has no execution, and the leader knows more than `due` and `acquire`.
    left_out = {"schedule_paused", "due", "acquire"}
    labels = {one.label for one in (*Cause, *OrdinaryWait)} - left_out
    assert {row.cause for row in waits.ROWS} - {None} == labels, "see tests/support/waits.py"


def test_every_kind_of_wait_has_words():
    diagnosed = {WaitKind.STEPS, WaitKind.CONCURRENCY_KEY, WaitKind.ROOM, WaitKind.PAUSE}
    assert {*CALLS, *TURNS, *diagnosed} == set(WaitKind)


def test_the_reference_lists_every_ordinary_wait():
    page = (ROOT / "docs/reference/stuck-jobs.md").read_text().partition("## Ordinary waits")[2]
    assert {one.label for one in OrdinaryWait} <= set(re.findall(r"`(\w+)`", page))


def test_every_command_in_a_remedy_exists_and_has_a_control_in_the_web_ui():
    source = (ROOT / "cluster/ui/static/components/advice.js").read_text("utf-8")
    controls = set(re.findall(r'(?m)^  "([a-z]+ [a-z-]+)": \[', source))
    remedies = " ".join(one.remedy for one in (*Cause, *OrdinaryWait))
    assert set(re.findall(r"`timeball ([a-z]+ [a-z-]+)", remedies)) <= controls
    for noun, verb in map(str.split, controls):
        assert main.get_command(None, noun).get_command(None, verb), (noun, verb)


async def every_minute(site, **options):
    """Return the lease of the first run, which holds up the following ones."""
    schedule = Cron("* * * * *", overlap="skip")
    await site.client.put_job("sync", queue=QUEUE, schedule=schedule, **options)
    await site.cluster.advance(61 * SECOND)
    (hold,) = await waits.claim(site.client, count=1)
    await site.enter_async_context(Worker(site.client, queue=QUEUE, handler=_do_nothing))
    return hold


async def _do_nothing(_execution):
    """A worker must be there, or that would be the cause."""


async def health(site):
    job = await site.client.job_by_name("sync")
    return (await site.client.explain_job(job.job_id)).health


@pytest.mark.parametrize("options", [{}, {"steps": {"load": NewStep(queue=QUEUE)}}])
async def test_parked_run_or_step_blocks_its_schedule(site, options):
    hold = await every_minute(site, **options)
    await site.client.suspend([Suspension(*hold, parked=waits.MISMATCH)])
    found = await health(site)
    assert (found.status, found.remedy) == ("blocked", Cause.PARKED.remedy)
    assert "step 'bill' in place of step 'charge'" in found.cause
    details = [one.detail for one in await site.alarms() if one.subject == "schedules"]
    assert details == [f"{found.cause}. {found.remedy}."]


@pytest.mark.parametrize("options", [{}, {"steps": {"load": NewStep(queue=QUEUE)}}])
async def test_timeouts_are_advised_only_while_a_worker_has_the_run(site, options):
    hold = await every_minute(site, **options)
    await site.cluster.advance(100 * SECOND)
    assert "soft_timeout" in (await health(site)).remedy
    await site.client.write_checkpoints([CheckpointWrite(*hold, "approval", "receive")])
    await site.client.suspend([Suspension(*hold, ["approval"])])
    found = await health(site)
    assert found.cause.endswith("holds up later ones")
    assert "soft_timeout" not in found.remedy


async def test_reasons_name_no_job_of_a_queue_that_the_reader_may_lack(site):
    hold = await every_minute(site)
    other = (await site.client.create(queue="secret", task="hidden")).execution_id
    await site.client.write_checkpoints([CheckpointWrite(*hold, "x", "call", awaited_id=other)])
    await site.client.suspend([Suspension(*hold, ["x"])])
    await site.cluster.advance(100 * SECOND)
    found = await health(site)
    assert found.cause == "A run waits for a job that is stuck, and holds up later ones"
    call = ScopedCall(site.node.group.services, QueueScope([QUEUE]))
    reason = why_it_waits(call, call.execution(hold[0]))
    assert (reason.text, reason.execution_id) == ("It waits for call 'x'", None)


async def test_worker_that_was_told_to_terminate_is_not_quiet(site):
    await site.client.claim(worker="w", queue=QUEUE, tasks=["order"])
    await site.client.create(queue=QUEUE, task="order")
    await site.client.create(queue=QUEUE, task="other")
    await site.client.quiet_worker("w")
    await site.cluster.advance(2 * SECOND)
    reasons = (await site.client.queue(QUEUE)).wait_reasons
    assert [(x.cause, x.jobs) for x in reasons] == [("workers_quiet", 1), ("unknown_task", 1)]
    await site.client.terminate_worker("w")
    assert [x.cause for x in (await site.client.queue(QUEUE)).wait_reasons] == ["unknown_task"]


async def test_node_without_a_leader_says_what_the_records_show(site, monkeypatch):
    parked, _ = await waits.park(site.client)
    due = (await site.client.create(queue="other")).execution_id
    monkeypatch.setattr(type(site.node.group.services), "diagnosis", lambda _: None)
    reasons = await site.client._wait_reasons([parked, due, "1-1", "nonsense"])
    assert {key: one.cause for key, one in reasons.items()} == {parked: "parked", due: "due"}
