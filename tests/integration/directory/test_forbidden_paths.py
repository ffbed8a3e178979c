"""A path that the user may not enter is not taken for one that does not exist."""

import pytest

from support.directories import SERVICE_USER


@pytest.mark.parametrize(
    "command",
    [
        ("job", "list"),
        ("cluster", "backup", "data/jobs/backups/copy", "--url", "http://127.0.0.1:1"),
    ],
)
def test_a_command_names_the_permission(of_service, command):
    of_service.jobs.parent.chmod(0o700)
    assert "Permission denied" in of_service.finish(
        started := of_service.start("-m", "timeball.client.cli", *command, user=SERVICE_USER),
        started.wait(100) or 1,
    )


def test_a_missing_directory_is_still_named_as_such(of_service):
    address = {"TIMEBALL_URLS": "dir:data/other"}
    started = of_service.start("-m", "timeball.client.cli", "job", "list", **address)
    assert "no program has stored jobs there" in of_service.finish(started, started.wait(100) or 1)
