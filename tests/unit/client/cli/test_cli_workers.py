"""What the command line shows of workers, and of tasks that wait for one."""

import pytest
from click.testing import CliRunner

from timeball.client.cli import main

WORKER = {
    "name": "w\x1b[2J",
    "host": "web-1",
    "version": "0.4.0",
    "queues": ["mail"],
    "tasks": ["send", "sync"],
    "concurrency": 10,
    "running": 3,
    "executions": [],
    "last_seen_at": "2030-01-01T00:00:00.000Z",
    "instruction": "quiet",
}
QUEUE = {
    **dict.fromkeys(("max_concurrency", "max_concurrency_per_key", "rate_limit", "held_back_by")),
    **dict.fromkeys(("version", "scheduled", "leased", "dead", "ready", "applied_index"), 2),
    **{"name": "q", "state": "active", "oldest_due_ms": 1, "waiting_claims": 1},
    "waiting_for_worker": {"send": 2},
}
DRAINING = {"name": "shop@1", "draining": True}
VERSION = {**DRAINING, "runs": 3, "queues": {"a": 1, "b": 2}, "stuck": {"b": 2}}
VERSION |= {"workers": ["w"], "examples": []}
DETAILS = {"name": "w", "instruction": "quiet", "instructed_at": None, "applied_index": 1}


@pytest.mark.parametrize(
    ("words", "path", "body", "expected"),
    [
        (
            "versions list",
            "/v1/versions",
            {"versions": [VERSION]},
            "shop@1 draining, 2 without a worker 3 a, b w",
        ),
        ("versions drain shop@1", "/v1/versions/shop%401/drain", DRAINING, "state draining"),
        ("versions move shop@1 --to shop@2", "/v1/versions/move", {"moved": 3}, "moved 3"),
        (
            "workers list",
            "/v1/workers",
            {"workers": [WORKER], "cursor": None},
            r"w\x1b[2J web-1 0.4.0 mail send, sync 3/10 2030-01-01T00:00:00.000Z quiet",
        ),
        (
            "workers running w",
            "/v1/workers/w/executions",
            {"executions": [], "cursor": None, "applied_index": 1},
            "no results",
        ),
        ("queue show q", "/v1/queues/q", QUEUE, "waiting for a worker task send (2)"),
        ("workers quiet w", "/v1/workers/w/quiet", {**DETAILS, "warnings": ["no"]}, "Warning: no"),
    ],
)
def test_cli_shows_workers_and_tasks_that_wait_for_one(kit, words, path, body, expected):
    with kit.serving() as peer:
        peer.then(path, kit.Answer(200, body))
        result = CliRunner().invoke(main, words.split(), env={"TIMEBALL_URLS": peer.url})
    assert result.exit_code == 0, result.output
    assert expected in " ".join(result.output.split())
