"""Commands that jobs carry: their environment, their user, and which workers receive them."""

import asyncio
import os
import subprocess
from unittest import mock

import msgspec
import pytest
from click.testing import CliRunner

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import ExecutionContext, Worker
from timeball.client.cli import main
from timeball.client.messages import STORED_KEY, STORED_MARK, Delivery, Durable
from timeball.client.runners import job_command, process_group
from timeball.client.runners.command import CommandTimedOut
from timeball.client.runners.job_command import Command, CommandNotStarted, JobCommandRunner
from timeball.client.testing import SyncVirtualCluster
from timeball.cluster.http.messages import Request

pwd = pytest.importorskip("pwd", reason="needs Unix: it runs shell commands")

ME = pwd.getpwuid(os.geteuid())
NOBODY = pwd.getpwnam("nobody")


async def run(command, *users, **options):
    delivery = Delivery("7-1", "7", "cron", 1, 1, 1, 1, 1, 10_000, 0, "key", command.payload())
    return await JobCommandRunner(users, **options)(ExecutionContext(delivery))


async def test_a_command_gets_the_environment_of_cron_and_none_of_the_workers(monkeypatch):
    monkeypatch.setenv("WORKER_SECRET", "x")
    shown = 'echo "$0 $PATH $HOME $PWD $LOGNAME $USER $TIMEBALL_JOB_ID [$WORKER_SECRET$(cat)]"'
    home, name = ME.pw_dir, ME.pw_name
    assert await run(Command(shown)) == f"/bin/sh /usr/bin:/bin {home} {home} {name} {name} 7 []"


async def test_job_sets_shell_home_variables_and_stdin_but_not_its_user_name(tmp_path):
    env = {"SHELL": "/bin/bash", "HOME": str(tmp_path), "A": "$B c", "LOGNAME": "other"}
    text = """test "$A" = '$B c' && echo "$0 $PWD $LOGNAME" && cat"""
    command = Command(text, ME.pw_name, env, "größe\n")
    assert await run(command) == f"/bin/bash {tmp_path} {ME.pw_name}\ngröße"


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"user": "daemon"}, "does not run commands as 'daemon'"),
        ({"env": {"HOME": "/nonexistent"}}, "set HOME for this job"),
        ({"env": {"SHELL": "/nonexistent"}}, "cannot start '/nonexistent'"),
    ],
)
async def test_command_is_refused_rather_than_run_differently_from_its_job_settings(
    tmp_path, fields, message
):
    with pytest.raises(CommandNotStarted, match=message):
        await run(Command(f"touch {tmp_path}/ran", **fields))
    assert not list(tmp_path.iterdir())


@pytest.fixture(params=["pidfd", "thread"])
def _either_watcher(request, monkeypatch):
    if request.param == "thread":
        monkeypatch.setattr(process_group, "_open_pidfd", lambda *_: -1)


@pytest.mark.usefixtures("_either_watcher")
async def test_background_processes_of_a_command_keep_running_as_under_cron(tmp_path):
    assert await run(Command("(sleep 0.05; echo late) &")) == "late"
    wait = "for _ in $(seq 3000); do test -e go && break; sleep 0.01; done"
    await run(Command(f"({wait}; touch done) >/dev/null 2>&1 &", env={"HOME": str(tmp_path)}))
    (tmp_path / "go").touch()
    async with asyncio.timeout(20):
        while not (tmp_path / "done").exists():  # noqa: ASYNC110 (another process creates it)
            await asyncio.sleep(0.01)


@pytest.mark.usefixtures("_either_watcher")
async def test_a_time_limit_stops_background_work_that_holds_the_output():
    async with asyncio.timeout(20):
        with pytest.raises(CommandTimedOut):
            await run(Command("sleep 30 &"), timeout_ms=100)


async def test_command_for_a_user_without_a_home_directory_starts_in_the_root_directory(
    monkeypatch,
):
    homeless = pwd.struct_passwd((*ME[:5], "/nonexistent", ME.pw_shell))
    monkeypatch.setattr(job_command, "_own_account", lambda: homeless)
    assert await run(Command("echo $PWD $HOME")) == "/ /nonexistent"


async def test_root_switches_to_the_user_and_drops_its_groups(monkeypatch):
    command = Command("echo $(id -u) $(id -G) $USER", "nobody", {"HOME": "/"})
    if os.geteuid() == 0:
        assert await run(command, "nobody") == f"{NOBODY.pw_uid} {NOBODY.pw_gid} nobody"
        return
    monkeypatch.setattr(job_command, "_own_account", lambda: pwd.getpwuid(0))
    monkeypatch.setattr(subprocess, "Popen", start := mock.Mock(side_effect=PermissionError))
    with pytest.raises(CommandNotStarted):
        await run(command, "nobody")
    switched = [start.call_args.kwargs[name] for name in ("user", "group", "extra_groups")]
    assert switched == [NOBODY.pw_uid, NOBODY.pw_gid, [NOBODY.pw_gid]]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--allow-commands", "requires --queue"),
        ("--allow-commands --queue q --exec true", "exactly one of"),
        ("--queue q --exec true --run-as root", "--run-as requires --allow-commands"),
        ("--allow-commands --queue q --run-as no-such-user", "has no user 'no-such-user'"),
        ("--allow-commands --queue q --run-as root", "only root can run commands as 'root'"),
    ],
)
def test_a_worker_refuses_options_that_it_cannot_honour(monkeypatch, words, message):
    monkeypatch.setattr(job_command, "_own_account", lambda: NOBODY)
    result = CliRunner().invoke(main, ["worker", *words.split()])
    assert result.exit_code == 2
    assert message in result.stderr


def test_only_a_worker_for_commands_and_for_that_user_can_claim_the_job():
    with SyncVirtualCluster() as cluster:
        client = cluster.client()
        for command in (Command("a", "daemon"), Command("b"), Command("c", ME.pw_name)):
            client.create(payload=command.payload(), requires=command.requires())

        def claimed(tags):
            claim = client.claim(queue="default", worker="w", max_executions=9, tags=tags)
            return [one.payload["args"]["command"] for one in claim.executions]

        assert claimed([]) == []
        assert claimed(JobCommandRunner().tags) == ["b", "c"]


@virtual
async def test_worker_refuses_a_command_that_the_node_could_not_see(tmp_path):
    nodes = await AuthNodes().start()
    key = await nodes.create_key("web", "submit")
    call = msgspec.msgpack.encode(Command(f"touch {tmp_path}/ran").payload())
    # This kind of reference holds its value, so it needs no access to a store.
    reference = {STORED_KEY: STORED_MARK + b"=" + bytes(32) + call, "$bytes": len(call)}
    headers = {"authorization": f"Bearer {key}", "content-type": "application/msgpack"}
    body = msgspec.msgpack.encode({"queue": "cron", "payload": reference})
    await (await nodes.serving()).application.handle(Request("POST", "/v1/jobs", "", headers, body))
    async with Worker(nodes.client(), tasks=[JobCommandRunner().task("cron")]):
        await asyncio.sleep(5)
    assert not list(tmp_path.iterdir())
    assert "must not be stored as a whole" in repr(await nodes.admin("GET", "/v1/dead"))


async def test_variables_are_masked_in_a_result_that_no_job_takes():
    command = Command(
        "echo $SHELL $DB_PASSWORD", env={"DB_PASSWORD": "hunter2", "SHELL": "/bin/sh"}
    )
    delivery = Delivery("7-1", "7", "cron", 1, 1, 1, 1, 1, 10_000, 0, "key", command.payload())
    of_schedule = msgspec.structs.replace(delivery, time_zone="UTC")
    assert await JobCommandRunner()(ExecutionContext(of_schedule)) == "/bin/sh ***"
    # A rerun of an imported job has no time zone, and neither has a schedule with `every`.
    assert await run(command) == "/bin/sh ***"
    of_parent = msgspec.structs.replace(delivery, durable=Durable(0, []))
    assert await JobCommandRunner()(ExecutionContext(of_parent)) == "/bin/sh hunter2"
