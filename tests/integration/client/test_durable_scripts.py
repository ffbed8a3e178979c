"""Shell scripts as durable tasks, with real processes on a real cluster."""

import asyncio
import os
import re
import sys
import uuid
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from support.api_keys import APP, ON_CALL, real_worker
from timeball.client import Retry, task
from timeball.client.cli import main
from timeball.client.durable.methods.script_calls import ScriptCalls
from timeball.client.durable.methods.script_channel import CHANNEL_VARIABLE, address_of
from timeball.client.runners import CommandRunner
from timeball.client.runners.process_group import ProcessGroup

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

GUIDE = Path(__file__).resolve().parents[3] / "docs/guides/runners.md"
TIMEBALL = Path(sys.executable).with_name("timeball")


@dataclass
class Approval:
    by: str


@task(name="shop.ship", queue="script-children")
def ship(charge: str) -> str:
    return f"parcel for {charge}"


class Script:
    def __init__(self, client, execution_id):
        self.client, self.id = client, execution_id

    async def stops(self):
        """Return the execution once it has ended or is suspended."""
        async with asyncio.timeout(60):
            while True:
                view = await self.client.execution(self.id, consistency="strong")
                if view.finished_at or view.waiting_for or view.parked:
                    return view
                await asyncio.sleep(0.02)

    async def end_sleep(self):
        async with ON_CALL.client(self.client.connection_settings.urls) as on_call:
            await on_call.end_sleep(self.id)

    async def stored(self):
        found = self.client.checkpoints(self.id, consistency="strong")
        return {one.name: one.value async for one in found if one.name[0] != "$"}


@pytest.fixture
def running(shared_cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", os.defpath)  # as in a service, which the runner makes up for

    @asynccontextmanager
    async def running(source, payload=None):
        queue = f"script-{uuid.uuid4().hex}"
        async with APP.client(shared_cluster.urls) as client:
            job = await client.create(queue=queue, payload=payload, retry=Retry(max_attempts=1))
            async with real_worker(client, queue, CommandRunner(f"cd '{tmp_path}'\n{source}")):
                yield Script(client, job.execution_id)

    return running


async def test_the_script_of_the_guide_runs_each_step_once(running, tmp_path):
    [source] = re.findall(r"^```bash\n(.*?)^```$", GUIDE.read_text("utf-8"), re.M | re.S)
    program = tmp_path / "charge-card"
    program.write_text('#!/bin/sh\necho "$TIMEBALL_CHECKPOINT_KEY" >> charges; echo "ch_$1"\n')
    program.chmod(0o755)
    async with running(source.replace("--task", f"--queue {ship.queue} --task"), 7) as script:
        assert (await script.stops()).waiting_for[0].name == "cooling-off"
        await script.client.send_message(script.id, "approval", Approval("ann"))
        await script.end_sleep()
        [wait] = (await script.stops()).waiting_for
        async with real_worker(script.client, tasks=[ship]):
            await Script(script.client, wait.child_id).stops()
        view = await script.stops()
    assert view.result == 'parcel for ch_7, approved by {"by":"ann"}'
    assert [one.suspended for one in view.attempts] == [True, True, False]
    uuid.UUID((tmp_path / "charges").read_text().strip())


@pytest.mark.parametrize(
    ("call", "kind"),
    [
        ("x=$(timeball durable receive go; touch passed)", "receive"),
        ("timeout 100 timeball durable snooze 1h | cat", "snooze"),
    ],
)
async def test_a_wait_stops_a_script_that_ignores_errors_and_signals(running, tmp_path, call, kind):
    source = f"trap 'touch passed' EXIT TERM\n{call}\ntouch passed"
    async with running(source) as script:
        view = await script.stops()
    assert [one.kind for one in view.waiting_for] == [kind]
    assert (view.attempts_used, view.attempts[0].error_type) == (0, "")
    assert not (tmp_path / "passed").exists()


async def test_checkpoints_keep_bytes_number_repeats_and_pass_failures_on(running):
    source = """
        for text in 'a\\n\\n' '\\377'; do
            timeball durable checkpoint x printf "$text"
        done | od -An -tx1
        timeball durable checkpoint bad -- sh -c 'echo partial; exit 3'; echo $?
        timeball durable receive never --timeout 0s; echo $?
    """
    async with running(source) as script:
        assert (await script.stops()).result.split() == [
            "61",
            "0a",
            "0a",
            "ff",
            "partial",
            "3",
            "65",
        ]
        stored = await script.stored()
        assert "$raised" in stored.pop("bad")
        assert stored == {"x": "a\n\n", "x#2": "/w==", "never": None}


async def test_a_resumed_script_gets_the_exit_code_of_a_failed_checkpoint_again(running):
    source = """
        timeball durable checkpoint bad -- sh -c 'echo ran >> runs; exit 3'; echo $?
        timeball durable receive go
        cat runs
    """
    async with running(source) as script:
        assert (await script.stops()).waiting_for
        await script.client.send_message(script.id, "go", "went")
        assert (await script.stops()).result.split() == ["3", "went", "ran"]


async def test_a_wait_lets_a_background_checkpoint_finish(running, tmp_path):
    source = """
        mkfifo started finish
        timeball durable checkpoint slow -- sh -c 'echo > started; cat finish' &
        read -r _ < started
        timeball durable sleep pause 1h
    """
    async with running(source) as script, asyncio.timeout(60):
        while "pause" not in await script.stored():  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        assert (await script.client.execution(script.id, consistency="strong")).waiting_for is None
        await asyncio.to_thread((tmp_path / "finish").write_text, "done")
        assert (await script.stops()).waiting_for
        assert await script.stored() == {"pause": None, "slow": "done"}


@pytest.mark.parametrize(
    ("call", "problem"),
    [
        ("sleep pause 3", "unit"),
        ("sleep pause --until 2030-01-01T09:00", "needs an offset"),
        ("checkpoint outer -- timeball durable snooze 1s", "inside the command of a checkpoint"),
        ("checkpoint large -- head -c 1100000 /dev/zero", "has run, but its output exceeds"),
    ],
)
async def test_an_invalid_call_stops_the_script_and_is_reported(running, tmp_path, call, problem):
    async with running(f"timeball durable {call}\ntouch passed") as script:
        view = await script.stops()
    assert (view.state, view.attempts[0].error_type) == ("dead", "CheckpointError")
    assert problem in view.attempts[0].message
    assert not (tmp_path / "passed").exists()


async def test_a_script_whose_worker_is_gone_does_not_get_past_a_call():
    calls = ScriptCalls(SimpleNamespace(notes={}))
    child = ProcessGroup.start(
        f"timeout 100 '{TIMEBALL}' durable receive go; echo passed",
        {**os.environ, CHANNEL_VARIABLE: address_of(calls.descriptor)},
        b"",
        descriptors=[calls.descriptor],
    )
    calls.close()
    await child.ended()
    assert (await child.collect(), child.output.kept) == (-9, b"")


async def test_a_call_outside_a_worker_is_a_usage_error():
    result = CliRunner().invoke(main, ["durable", "snooze", "1s"], env={CHANNEL_VARIABLE: "1:1"})
    assert result.exit_code == 2
    assert "only in a script that `timeball worker --exec` runs" in result.output


async def test_a_script_with_its_own_path_finds_the_command(shared_cluster, monkeypatch):
    monkeypatch.setenv("PATH", str(TIMEBALL.parent))
    runner = CommandRunner("command -v timeball", extra_env={"PATH": os.defpath})
    queue = f"script-{uuid.uuid4().hex}"
    async with APP.client(shared_cluster.urls) as client, real_worker(client, queue, runner):
        job = await client.create(queue=queue, retry=Retry(max_attempts=1))
        assert (await Script(client, job.execution_id).stops()).state == "succeeded"


@pytest.mark.parametrize("flag", ["", "--unchecked"])
async def test_another_command_is_parked_unless_it_is_unchecked(running, flag):
    source = f"""
        for n in 1 2; do timeball durable checkpoint {flag} step -- echo $n $(ls); done
        touch second; timeball durable sleep pause 1d
    """
    async with running(source) as script:
        await script.stops()
        await script.end_sleep()
        view = await script.stops()
        assert view.state == "succeeded" if flag else view.parked.stored == "step 'step'"


async def test_a_renamed_step_of_a_script_is_parked_before_it_runs(running, tmp_path):
    source = """
        timeball durable checkpoint "$(cat name)" -- sh -c 'echo charged >> log'
        timeball durable sleep pause 1d
    """
    (tmp_path / "name").write_text("charge")
    async with running(source) as script:
        await script.stops()
        (tmp_path / "name").write_text("payment")
        await script.end_sleep()
        parked = (await script.stops()).parked
    assert (parked.new, parked.stored) == ("step 'payment'", "step 'charge'")
    assert "timeball durable patched" in parked.message
    assert (tmp_path / "log").read_text() == "charged\n"


async def test_a_script_that_snoozes_may_take_another_path(running):
    source = """
        [ -e ready ] || {
            timeball durable checkpoint ask -- touch ready
            timeball durable snooze 1ms
        }
        timeball durable checkpoint read -- true
    """
    async with running(source) as script:
        view = await script.client.wait(script.id, wait_ms=60_000)
    assert view.state == "succeeded"


async def test_a_script_takes_a_patch_and_waits_for_another_job(running):
    source = """
        if timeball durable patched new; then
            timeball durable wait-for other 1-1 || timeball durable checkpoint code -- echo $?
        fi
    """
    async with running(source) as script:
        assert (await script.stops()).state == "succeeded"
        assert await script.stored() == {"other": None, "code": "65\n"}


async def test_a_script_waits_for_the_day_of_a_schedule(running):
    source = """
        timeball durable wait-for rates absent --at 2026-01-31 ||
            timeball durable checkpoint code -- echo $?
    """
    async with running(source) as script:
        assert (await script.stops()).state == "succeeded"
        assert await script.stored() == {"rates": None, "code": "65\n"}
        (failed,) = [one.error async for one in script.client.checkpoints(script.id) if one.error]
        assert "there is no schedule 'absent'" in failed.message


async def test_a_script_replies_to_a_request_and_closes_its_inbox(running):
    source = """n=$(timeball durable receive double --request)
    timeball durable reply double --value $((2 * n))
    timeball durable close-inbox && echo closed"""
    async with running(source) as script:
        sent = await script.client.send_request(script.id, "double", 4)
        assert (await script.client.wait_for_reply(script.id, sent.message_id)).result == 8
        assert (await script.client.wait(script.id)).result == "closed"
