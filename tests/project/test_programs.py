"""Without a package manager, the tests' programs come from PATH, or the error says what to do."""

import pytest

from support import programs


@pytest.fixture(autouse=True)
def empty_machine(tmp_path, monkeypatch):
    monkeypatch.setattr(programs, "CACHE", tmp_path / "cache")
    monkeypatch.setenv("PATH", str(tmp_path))


def test_the_error_names_the_program_the_cause_and_the_remedy():
    expected = r"(?s)need promtool.*apt-get is not on PATH.*put it on PATH.*make test-fast"
    with pytest.raises(programs.NotInstallable, match=expected):
        programs.program("promtool")


def test_a_program_on_the_path_is_the_fallback(tmp_path):
    (tmp_path / "promtool").touch(mode=0o755)
    assert programs.program("promtool") == tmp_path / "promtool"
