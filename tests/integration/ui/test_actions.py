"""Each cell of the reference's table of actions, and hung runs that are cancelled in Chromium."""

import asyncio
import itertools
import ssl
import sys
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx
import pytest
from click.testing import CliRunner
from playwright.async_api import expect

from support.api_keys import ADMIN, ON_CALL, WORKER
from timeball.client import Every, Failure, Success, Workflow, task, use_client
from timeball.client.cli import main
from timeball.client.messages import CheckpointWrite, Suspension

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

REFERENCE = Path(__file__).parents[3] / "docs/reference/actions.md"
DAY_MS = 86_400_000
TIME = datetime(2040, 1, 1, 9, tzinfo=UTC)
CHANGES = {
    "cancel": ("due", "cancelled"),
    "run now": ("backing off", "due"),
    "end sleep": ("sleeping", "due"),
    "reschedule": ("due", "moved"),
    "pause": ("due", "paused"),
    "resume": ("paused", "due"),
    "retry": ("dead", "due"),
    "retry a workflow": ("dead", "due"),
    "rerun": ("succeeded", "succeeded"),
    "wait": ("succeeded", "succeeded"),
}
"""The state of an action's subject before and after it."""
CONFIRMATIONS = {
    "cancel": "Cancel run",
    "end sleep": "End now",
    "reschedule": "Reschedule job",
    "rerun": "Submit job",
    "retry a workflow": "Retry workflow",
}
QUEUES = (f"actions-{number}" for number in itertools.count())


@task
def report() -> None: ...


def cells():
    first_section = REFERENCE.read_text("utf-8").partition("\n## ")[0]
    lines = [line for line in first_section.splitlines() if line.startswith("| ")]
    (_, *interfaces), *rows = ([x.strip(" `*") for x in line.split("|")[1:-1]] for line in lines)
    for action, *row in rows:
        for interface, cell in zip(interfaces, row, strict=True):
            if cell:
                yield pytest.param(action, interface, cell, id=f"{action}-{interface}")


async def bring_all_to(client, queue, state):
    """Put the due executions of a queue into a state, and return their ids."""
    ids = [x.execution_id async for x in client.executions(queue=queue) if x.due]
    for each in ids:
        if state == "paused":
            await client.pause_execution(each)
        if state in ("due", "paused"):
            continue
        [lease] = (await client.claim(queue=queue, worker="w", wait_ms=10_000)).executions
        hold = lease.execution_id, lease.token
        if state == "succeeded":
            await client.complete([Success(*hold)])
        elif state == "sleeping":
            await client.write_checkpoints(
                [CheckpointWrite(*hold, "nap", "sleep", delay_ms=DAY_MS)]
            )
            await client.suspend([Suspension(*hold, waiting_for=["nap"])])
        elif state == "dead":
            await client.fail([Failure(*hold, non_retryable=True)])
        else:
            await client.fail([Failure(*hold, retry_after_ms=DAY_MS)])
    return ids


def state_of(view):
    if datetime.fromisoformat(view.nominal_at) == TIME:
        return "moved"
    return "due" if view.due and not view.paused else view.shown_state


async def request(cluster, action, cell, subject):
    bodies = {
        "reschedule": {"schedule": {"type": "at", "time": TIME.isoformat()}},
        "retry": {"execution_ids": [subject]},
    }
    line, *header_lines = cell.replace("ID", subject).split("` with `")
    method, path = line.split()
    headers = ADMIN.headers | dict(each.split(": ") for each in header_lines)
    trust = ssl.create_default_context(cafile=ADMIN.options["ca_file"])
    async with httpx.AsyncClient(
        headers=headers, verify=trust, trust_env=False, timeout=30
    ) as http:
        response = await http.request(method, cluster.urls[0] + path, json=bodies.get(action))
    assert response.is_success, response.text


async def click(tab, action, label, subject):
    is_workflow = subject.startswith("wf-")
    await tab.go(f"{'workflows' if is_workflow else 'executions'}/{subject}")
    async with tab.page.expect_response(lambda x: x.request.method != "GET") as response:
        await tab.click(f"{label} workflow" if is_workflow else label)
        if action == "reschedule":
            await tab.page.get_by_label("New time").fill(f"{TIME:%Y-%m-%dT%H:%M}")
        if action in CONFIRMATIONS:
            dialog = tab.page.get_by_role("dialog")
            await dialog.get_by_role("button", name=CONFIRMATIONS[action], exact=True).click()
    assert (await response.value).ok
    if action == "reschedule":  # the page follows the job to its new id
        await tab.shows(f"-{int(TIME.timestamp())}000")
        await tab.page.close()  # a poll of the old id may be in flight
        tab.allow_failed_requests("404")


@pytest.mark.parametrize(("action", "interface", "cell"), list(cells()))
async def test_action_changes_only_its_subject(cluster, client, open_tab, action, interface, cell):
    queue = next(QUEUES)
    own = report.with_options(queue=queue)
    daily = Every(interval_ms=DAY_MS, overlap="allow")
    schedule = (
        await client.put_job(queue, schedule=daily, queue=queue, payload=own.envelope())
    ).job_id
    await client.trigger_job(schedule)
    if action == "reschedule":
        job = await own.submit(client)
    elif action == "retry a workflow":
        job = await Workflow(own.step()).submit(client)
    else:
        with use_client(client):
            job = await own.ajob((await client.trigger_job(schedule)).execution_id)
    before, after = CHANGES[action]
    assert len(await bring_all_to(client, queue, before)) == 2

    async def the_rest():
        view = await client.job(schedule, consistency="strong")
        runs = [x async for x in client.executions(job=schedule) if x.execution_id != job.id]
        states = [(x.execution_id, x.shown_state, x.due_at) for x in runs]
        return view.state, view.version, view.timetable.paused, view.next_fires[-1], states

    unchanged = await the_rest()
    entries = len([x async for x in client.audit_log(queue=queue)])
    if interface == "command":
        words = cell.replace("ID", job.id).replace("TIME", TIME.isoformat())
        result = await asyncio.to_thread(
            CliRunner().invoke, main, words, env=ADMIN.variables(cluster.urls)
        )
        assert result.exit_code == 0, result.output
    elif interface == "Python":
        await eval(cell, {"client": client, "job": job, "ID": job.id, "TIME": TIME})
    elif interface == "HTTP":
        await request(cluster, action, cell, job.id)
    else:
        await click(await open_tab(cluster.urls[0], ADMIN.secret), action, cell, job.id)

    assert await the_rest() == unchanged
    one_time = [x async for x in client.executions(queue=queue) if x.job_id != schedule]
    subject = one_time[0] if action == "retry a workflow" else await client.execution(job.id)
    assert state_of(subject) == after
    if action == "rerun":
        assert [state_of(copy) for copy in one_time] == ["due"]
    assert len([x async for x in client.audit_log(queue=queue)]) == entries + (action != "wait")


HANGING = """
import asyncio, time
from datetime import timedelta
from pathlib import Path
from timeball import App, Every

app = App("{kind}", queue="{kind}")

@app.task(schedule=Every(timedelta(seconds=2), overlap="skip"), {options})
{define} sync():
    if not Path("hangs").exists():
        Path("hangs").touch()
        {sleep}(300)
"""
KINDS = {
    "coroutine": {"define": "async def", "sleep": "await asyncio.sleep", "options": ""},
    "process": {"define": "def", "sleep": "time.sleep", "options": "run_in='process'"},
    "thread": {"define": "def", "sleep": "time.sleep", "options": ""},
}


async def first_run(client, queue, state):
    while True:
        async for run in client.executions(queue=queue, state=state):
            return run
        await asyncio.sleep(0.2)


@pytest.mark.timeout(240)
@pytest.mark.parametrize("kind", KINDS)
async def test_hung_run_is_cancelled_from_its_page_and_the_next_starts(
    cluster, client, open_tab, tmp_path, kind
):
    (tmp_path / "hanging.py").write_text(HANGING.format(kind=kind, **KINDS[kind]), "utf-8")
    command = [sys.executable, "-m", "timeball.client.cli", "worker", "hanging"]
    worker = await asyncio.create_subprocess_exec(
        *command, cwd=tmp_path, env=WORKER.environment(cluster.urls)
    )
    try:
        while not (tmp_path / "hangs").exists():
            assert worker.returncode is None
            await asyncio.sleep(0.2)
        hung = await first_run(client, kind, "running")
        tab = await open_tab(cluster.urls[0], ON_CALL.secret)
        await tab.go(f"executions/{hung.execution_id}")
        await tab.click("Cancel this run")
        await expect(tab.page.get_by_role("dialog")).to_contain_text("which cannot be stopped")
        assert await tab.serious_findings() == []
        await tab.click("Cancel run")
        if kind == "thread":
            await tab.shows("Its worker was asked to stop. An async task")
        assert (await client.wait(hung.execution_id, wait_ms=120_000)).state == "cancelled"
        assert (await first_run(client, kind, "succeeded")).nominal_at > hung.nominal_at
        await tab.shows("Cancel execution")
        await expect(tab.page.get_by_role("table", name="Audit log")).not_to_contain_text("=")
        await client.cancel(hung.job_id)
    finally:
        with suppress(ProcessLookupError):
            worker.terminate()
        await worker.wait()


async def test_delayed_job_is_waiting_but_not_due_until_it_is_run_now(admin, client):
    job = await report.with_options(queue="later", delay=timedelta(days=1)).submit(client)
    await admin.go("queues/later")
    chart = admin.page.locator(".card", has_text="Backlog").last
    await expect(chart).to_contain_text("due")
    await expect(chart).not_to_contain_text("waiting", ignore_case=True)
    await admin.go(f"executions/{job.id}")
    await admin.click("Run now")
    await admin.shows("It is due now.")
    due = await client.execution(job.id, consistency="strong")
    assert due.due
    await admin.shows(due.execution_id)
    await admin.page.close()  # a poll of the old id may be in flight
    admin.allow_failed_requests("404")
