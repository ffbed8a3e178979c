"""Without a package manager, the tests' programs come from PATH, or the error says what to do."""

import pytest

from support import programs


@pytest.fixture(autouse=True)
def empty_machine(tmp_path, monkeypatch):
    monkeypatch.setattr(programs, "CACHE", tmp_path / "cache")
    monkeypatch.setattr(programs, "may_install", True)
    monkeypatch.setenv("PATH", str(tmp_path))


def test_missing_program_error_gives_its_name_the_cause_and_the_remedy():
    expected = r"(?s)need promtool.*apt-get is not on PATH.*put it on PATH.*make test"
    with pytest.raises(programs.NotInstallable, match=expected):
        programs.program("promtool")


def test_program_on_the_path_is_used_without_a_package_manager(tmp_path):
    (tmp_path / "promtool").touch(mode=0o755)
    assert programs.program("promtool") == tmp_path / "promtool"
