"""Skips, and the warnings of an edit, on the command line."""

from support.commands_on_files import timeball

HEAD = 'owner = "ops"\n[schedules.report]\n'


def test_skip_is_repeated_shown_and_undone(schedule, jobs):
    schedule("apply s.toml", HEAD + 'cron = "@yearly"')
    at = jobs()["report"].next_fires[0]
    assert "unchanged" not in schedule(f"skip report --at {at}").stdout
    assert "unchanged" in schedule(f"skip report --at {at}").stdout
    assert f"Skips {at}" in schedule("list").stdout
    schedule("unskip report")
    assert "Skips" not in schedule("list").stdout
    assert jobs()["report"].next_fires[0] == at


def test_file_and_command_warn_of_a_skip_that_moves(schedule, caplog):
    schedule("apply s.toml", HEAD + 'every = "7d"')
    schedule("skip report")
    warning = schedule("apply s.toml", HEAD + 'every = "70d"').stderr
    assert "s.toml: report: 'report' keeps its skips" in warning
    assert schedule("apply s.toml").stderr == ""
    for command in ("create --name report --every 7d", "update --name report --every 70d"):
        caplog.clear()
        output = timeball("job", *command.split(), "--url", "http://127.0.0.1:1")
        assert "keeps its skips" in output + caplog.text
