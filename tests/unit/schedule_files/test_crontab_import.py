"""`timeball schedule import`."""

import pytest

from timeball.client.cli.schedule_files.crontab import read_crontab, split_command

IMPORT = "import crontab --queue cron"
CRONTAB = """\
# m h dom mon dow  command: the café's jobs
SHELL=/bin/bash
MAILTO=ops@example.com
  17 *\t* * *\tcd /srv && ./bin/poll.sh --all
@reboot /usr/bin/start
CRON_TZ=Europe/Berlin
GREETING = " grüß dich "
30 4 1,15 * FRI date +\\%F # part of the command
@daily mail -s hi joe%Joe,%%100\\% done
"""


def by_program(jobs):
    return {name.removeprefix("cron.").rpartition("-")[0]: job for name, job in jobs().items()}


def test_a_crontab_becomes_jobs_and_what_is_left_out_is_reported(schedule, jobs):
    planned = schedule(f"{IMPORT} --dry-run", CRONTAB)
    assert "3 to create" in planned.stdout
    assert not jobs()
    result = schedule(IMPORT)
    mailto, reboot = result.stderr.splitlines()
    assert mailto.startswith("Warning: crontab:3: MAILTO is not carried over")
    assert reboot.startswith("Warning: crontab:5: @reboot is not carried over")
    assert "on days 1 and 15 of the month, and also on Friday (Europe/Berlin)" in result.stdout
    found = by_program(jobs)
    poll, date, mail = found["poll-sh"], found["date"], found["mail"]
    assert (poll.schedule.expression, poll.schedule.time_zone) == ("17 * * * *", "UTC")
    assert (poll.retry.max_attempts, poll.requires) == (1, ("run-commands",))
    assert "GREETING" not in poll.payload["args"]["env"]
    assert date.payload["args"]["command"] == "date +%F # part of the command"
    assert date.payload["args"]["env"]["GREETING"] == " grüß dich "
    assert mail.payload["args"]["stdin"] == "Joe,\n\n100% done\n"


@pytest.mark.parametrize(
    "data",
    [
        CRONTAB.encode(),
        b"\xef\xbb\xbf" + CRONTAB.encode(),
        CRONTAB.replace("\n", "\r\n").encode(),
        CRONTAB.rstrip().encode(),
        CRONTAB.replace("@daily", "@DAILY").replace("FRI", "Fri").replace("Berl", "berl").encode(),
        ("\n# a new comment\n" + CRONTAB.replace("--all", "--all  ")).encode(),
    ],
    ids=["same", "bom", "crlf", "no final newline", "letter case", "moved"],
)
def test_importing_again_changes_nothing_however_it_was_saved(schedule, jobs, data):
    schedule(IMPORT, CRONTAB)
    before = jobs()
    assert "0 created, 0 changed, 0 removed, 3 unchanged" in schedule(IMPORT, data).stdout
    assert jobs() == before


def test_an_edited_crontab_keeps_each_job_with_its_command(schedule, jobs):
    schedule(IMPORT, "0 1 * * * a\n0 2 * * * b\n0 3 * * * c\n")
    before = by_program(jobs)
    result = schedule(IMPORT, "0 0 * * * new\n0 5 * * * c\n0 1 * * * a\n0 2 * * * b -v\n")
    assert "2 created, 1 changed, 1 removed, 1 unchanged" in result.stdout
    after = by_program(jobs)
    assert len(jobs()) == 4
    assert after["a"] == before["a"]
    assert (after["c"].job_id, after["c"].schedule.expression) == (before["c"].job_id, "0 5 * * *")


def test_lines_with_the_same_command_keep_their_own_jobs(schedule, jobs):
    def ids():
        return {job.schedule.expression[:3]: job.job_id for job in jobs().values()}

    schedule(IMPORT, "0 1 * * * a\n0 2 * * * a\n0 3 * * * a\n")
    before = ids()
    schedule(IMPORT, "0 3 * * * a\n0 2 * * * a\n")
    assert ids() == {"0 2": before["0 2"], "0 3": before["0 3"]}
    schedule(IMPORT, "0 4 * * * a\n0 2 * * * a\n0 2 * * * a\n")
    assert len(jobs()) == 3
    assert ids()["0 4"] == before["0 3"]
    assert "3 unchanged" in schedule(IMPORT).stdout


def test_other_crontabs_are_left_alone(schedule, jobs):
    schedule(IMPORT, "0 1 * * * a\n")
    schedule("import crontab --queue host-b", "0 2 * * * b\n")
    assert "pass another --name" in schedule(IMPORT, "0 3 * * * c\n", code=1).stderr
    schedule(f"{IMPORT} --name second")
    assert len(jobs()) == 3
    assert "1 removed" in schedule(f"{IMPORT} --replace", "# nothing\n").stdout
    assert len(jobs()) == 2


def test_a_user_column_decides_which_workers_may_run_the_job(schedule, jobs):
    text = "RANDOM_DELAY=5\n0 1 * * * root a\n-@hourly\twww-data\ta\n"
    assert "crontab:2: 'root' looks like a user column" in schedule(IMPORT, text, code=1).stderr
    result = schedule(f"{IMPORT} --system --time-zone Asia/Tokyo")
    assert "--allow-commands --run-as root --run-as www-data" in result.stdout
    assert sorted(job.requires[0] for job in jobs().values()) == ["run-as:root", "run-as:www-data"]
    times = {(job.schedule.time_zone, job.schedule.jitter_ms) for job in jobs().values()}
    assert times == {("Asia/Tokyo", 300_000)}


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("0 25 * * * a", ":2: hour: 25 is not within 0-23"),
        ("0 1 * * a", ":2: expected NAME=value, or five time fields"),
        ("0 1 * * /bin/a -v", ":2: "),
        ("* * * * * * a", ":2: there are more than five time fields"),
        ("@often a", ":2: '@often' is not one of"),
        ("@daily %input", ":2: the command must not be empty"),
        ("0\xa01 * * * a", ":2: the line has a no-break"),
        ("export A=b", ":2: a crontab sets variables without `export`"),
        ('A="b" # why', ":2: the value"),
        ("CRON_TZ=Mars\n@daily a\n@daily b", ":2: CRON_TZ: 'Mars' is not a known"),
    ],
    ids=ascii,
)
def test_a_bad_line_is_named_and_nothing_is_imported(schedule, jobs, line, message):
    error = schedule(IMPORT, f"@daily good\n{line}\n", code=1).stderr
    assert error.startswith(f"Error: crontab{message}")
    assert len(error.splitlines()) == 2
    assert not jobs()


def test_a_legacy_encoding_is_named(schedule):
    assert "line 1 is not UTF-8" in schedule(IMPORT, CRONTAB.encode("latin-1"), code=2).stderr


@pytest.mark.parametrize(
    ("text", "command", "stdin"),
    [
        (r"a \%b\n", r"a %b\n", ""),
        (r"a\\%b", "a\\\\", "b\n"),
        (r"a%b\\%c\d%", "a", "b\\%c\\d\n"),
        ("a%", "a", ""),
        ("a\\ ", "a\\ ", ""),
    ],
)
def test_percent_signs_are_read_as_cron_reads_them(text, command, stdin):
    assert split_command(text) == (command, stdin)


@pytest.mark.parametrize(
    "line",
    [
        "TZ=Asia/Tokyo",
        "cron_tz=UTC",
        "PATH=$PATH:/opt",
        "A=b # c",
        "USER=x",
        "@daily date +%F",
        r"@daily a\\b",
    ],
)
def test_a_line_that_cron_users_often_misread_gets_a_warning(line):
    [warning] = read_crontab("tab", f'MAILTO=""\n{line}', system=False).warnings
    assert warning.startswith("tab:2: ")
