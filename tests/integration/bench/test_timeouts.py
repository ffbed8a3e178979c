"""A benchmark that runs out of time says what it waited for."""

import ast
import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from timeball.bench.cli import bench
from timeball.bench.harness.console import run_or_exit

ROOT = Path(__file__).parents[3]
LIMIT = r"asyncio\.(timeout|wait_for)"


@pytest.mark.parametrize("command", ["fire-lag", "bulk", "chaos"])
def test_benchmark_names_the_node_that_did_not_start_in_time(
    command: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("timeball.cluster.dev.local_cluster.BOOT_S", 0)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    result = CliRunner().invoke(bench, [command])
    assert result.exit_code == 1
    assert re.search("FAILED: .* after 0 s waiting for node a to be ready; its log", result.stderr)


def test_error_without_a_message_is_reported_with_its_place(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def request() -> None:
        raise TimeoutError

    with pytest.raises(SystemExit):
        run_or_exit(lambda _show: request())
    assert re.match(r"FAILED: TimeoutError in \w+, at .*\.py:\d+", capsys.readouterr().err)


def unhandled_limits(node: ast.AST) -> list[int]:
    """Return the lines of asyncio's time limits whose error is not caught on the spot."""
    guards = [one.type for one in getattr(node, "handlers", [])] + getattr(node, "items", [])
    if any(guard and "TimeoutError" in ast.unparse(guard) for guard in guards):
        return []
    if isinstance(node, ast.Call) and re.match(LIMIT, ast.unparse(node.func)):
        return [node.lineno]
    return [line for child in ast.iter_child_nodes(node) for line in unhandled_limits(child)]


def test_no_tool_lets_a_timeout_without_a_message_escape() -> None:
    found = [
        f"{path.relative_to(ROOT)}:{line}"
        for folder in ("bench", "cluster/dev", "cluster/provisioning", "client/cli")
        for path in (ROOT / folder).rglob("*.py")
        if path.name != "timeouts.py" and re.search(LIMIT, path.read_text())
        for line in unhandled_limits(ast.parse(path.read_text()))
    ]
    assert not found, "use `waiting_for` or `in_time`"
