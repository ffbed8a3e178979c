"""Only a program without an address is told of a directory when no node responds."""

import socket
import sys

import pytest
from click.testing import CliRunner

from timeball.client import SyncClient, Unavailable
from timeball.client.cli.app import main


@pytest.fixture
def silent_url(tmp_path, monkeypatch):
    """Make the default address a port that refuses connections, and return it."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("TIMEBALL_URLS", raising=False)
    monkeypatch.delitem(sys.modules, "django.conf", raising=False)  # another test's project
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        (tmp_path / "timeball-data").mkdir()
        (tmp_path / "timeball-data/ports").write_text(str(port := bound.getsockname()[1]))
        yield f"http://127.0.0.1:{port}"


@pytest.mark.parametrize("is_configured", [False, True])
def test_error_names_a_directory_unless_urls_are_configured(silent_url, is_configured, monkeypatch):
    if is_configured:
        monkeypatch.setenv("TIMEBALL_URLS", silent_url)
    with SyncClient(timeout_ms=200) as client, pytest.raises(Unavailable) as caught:
        client.cluster()
    assert "`timeball dev`" in str(caught.value)
    assert ("dir:" in str(caught.value)) is not is_configured


@pytest.mark.slow
def test_ui_fails_without_an_address_and_prints_the_link_of_a_given_one(silent_url):
    failed = CliRunner().invoke(main, ["ui", "--no-browser"])
    assert (failed.exit_code, failed.stdout) == (1, "")
    assert "TIMEBALL_URLS=dir:data/jobs" in failed.stderr
    given = CliRunner().invoke(main, ["ui", "--no-browser", "--url", silent_url])
    assert (given.exit_code, given.stdout) == (0, f"web UI: {silent_url}/ui/\n")
