"""Values and suspended runs that earlier releases have stored under their Pythons open whole."""

import json
from collections import Counter
from pathlib import Path

import pytest

from compatibility import sample_data
from compatibility.stored_values import program
from compatibility.test_released_data import running
from timeball.client import Client, Worker

RECORDINGS = ("0.24.0-python-3.11", "0.25.0-python-3.15")


@pytest.mark.parametrize("recording", RECORDINGS)
async def test_each_kind_of_annotation_opens_and_nothing_is_repeated(
    recording, tmp_path, monkeypatch
):
    monkeypatch.setattr("timeball.cluster.server.node.configure_gc", lambda: None)
    recorded = json.loads((Path(__file__).parent / f"{recording}.json").read_text("utf-8"))
    sample_data.unpack("".join(recorded["data"]), tmp_path)
    expected = {name: repr(case.value) for name, case in program.TASKS.items()}
    assert recorded["runs"].keys() == expected.keys()

    async with running(tmp_path / "timeball.toml", recorded["stopped_ms"]) as cluster:
        (node,) = cluster.nodes
        async with Client(node.me.http_url) as client, Worker(client, tasks=program.app):
            for run in recorded["runs"].values():
                await client.send_message(run, "go")
            steps = (await client.workflow(recorded["workflow"])).steps
            (gate,) = (each for each in steps.values() if each.task == program.gate.name)
            await client.send_message(gate.execution_id, "open")

            for name, run in recorded["runs"].items():
                found = await program.TASKS[name].durable.result(client, run, wait_ms=20_000)
                assert found == [expected[name]] * 5, name
                view = await client.execution(run)
                assert (view.streams, view.warnings or ()) == ({"items": 1}, ()), name
            outputs = await program.WORKFLOW.result(client, recorded["workflow"], wait_ms=20_000)
            assert outputs == list(expected.values())
            sent = [each.name async for each in client.unread_messages(recorded["inbox"])]
    assert Counter(sent) == Counter(expected.keys())
    assert program.EFFECTS == []
