"""`timeball schedule import`."""

import pytest

from timeball.client import Client, PermissionDenied
from timeball.client.cli.schedule_files.crontab import read_crontab, split_command

IMPORT = "import crontab --queue cron"
CRONTAB = """\
# m h dom mon dow  command: the café's jobs
SHELL=/bin/bash
MAILTO=ops@example.com
  17 *\t* * *\tcd /srv && ./bin/poll.sh --all
# @reboot /usr/bin/start
CRON_TZ=Europe/Berlin
GREETING = " grüß dich "
30 4 1,15 * FRI date +\\%F # part of the command
@daily mail -s hi joe%Joe,%%100\\% done
"""


def by_program(jobs):
    return {name.removeprefix("cron.").rpartition("-")[0]: job for name, job in jobs().items()}


def test_crontab_import_creates_jobs(schedule, jobs, cluster):
    planned = schedule(f"{IMPORT} --dry-run", CRONTAB)
    assert "3 to create" in planned.stdout
    assert not jobs()
    result = schedule(IMPORT)
    assert not result.stderr
    assert "on days 1 and 15 of the month, and also on Friday (Europe/Berlin)" in result.stdout
    found = by_program(jobs)
    ids = [found[name].job_id for name in ("poll-sh", "date", "mail")]
    poll, date, mail = (cluster.client().job(each, show_sensitive=True) for each in ids)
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
def test_reimporting_a_crontab_changes_nothing_however_it_was_saved(schedule, jobs, data):
    schedule(IMPORT, CRONTAB)
    before = jobs()
    assert "0 created, 0 changed, 0 removed, 3 unchanged" in schedule(IMPORT, data).stdout
    assert jobs() == before


def test_variables_are_shown_only_on_request(schedule, jobs):
    schedule(IMPORT, "DB_PASSWORD=hunter2\n@daily backup --all\n")
    assert "backup --all" in schedule("list").stdout
    exported = schedule("export")
    assert "pass --show-sensitive" in exported.stderr
    assert "hunter2" not in f"{jobs()} {schedule('list --json').stdout} {exported.stdout}"
    assert "is the mask of" in schedule("apply all.toml", exported.stdout, code=1).stderr
    whole = schedule("export --show-sensitive").stdout
    assert 'command = "backup --all"' in whole
    assert "1 unchanged" in schedule("apply all.toml", whole).stdout


def test_lines_that_differ_only_in_their_variables_keep_their_own_jobs(schedule, jobs):
    lines = [f"DB={name}\n@daily backup\n" for name in ("orders", "users")]
    schedule(IMPORT, lines[1])
    (before,) = jobs().values()
    assert "1 created, 0 changed" in schedule(IMPORT, "".join(lines)).stdout
    assert "2 unchanged" in schedule(IMPORT, "".join(reversed(lines))).stdout
    assert before in jobs().values()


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


def test_import_leaves_the_jobs_of_other_crontabs_alone(schedule, jobs):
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
        ("\ufeffPATH=/opt/bin", ":2: the name '\\ufeffPATH' has an invisible character"),
        ("export A=b", ":2: a crontab sets variables without `export`"),
        ('A="b" # why', ":2: the value"),
        ("CRON_TZ=Mars\n@daily a\n@daily b", ":2: CRON_TZ: 'Mars' is not a known"),
    ],
    ids=ascii,
)
def test_invalid_crontab_line_is_named_and_nothing_is_imported(schedule, jobs, line, message):
    error = schedule(IMPORT, f"@daily good\n{line}\n", code=1).stderr
    assert error.startswith(f"Error: crontab{message}")
    assert len(error.splitlines()) == 2
    assert not jobs()


def test_a_legacy_encoding_is_accepted_only_in_comments(schedule, jobs):
    error = schedule(IMPORT, CRONTAB.encode("latin-1"), code=1).stderr
    assert error.startswith("Error: crontab:7: the line is not UTF-8")
    assert "not UTF-8" in schedule(IMPORT, b"@daily echo ' # caf\xe9'\n", code=1).stderr
    schedule(IMPORT, "# café\n@daily a # café\n".encode("latin-1"))
    assert by_program(jobs)["a"].payload["args"]["command"] == "a # café"


@pytest.mark.parametrize(
    ("times", "expression", "warning"),
    [
        ("*/90 * * * *", "0 * * * *", "minute: */90 means only 0"),
        ("10-20/15 */100 * * *", "10 0 * * *", "hour: */100 means only 0"),
        ("*/60 5-5/2 * * *", "0 5 * * *", ""),
        ("0 0 1-9 * */8", "0 0 1-9 * */7", "day of week: */8 means only 0"),
        ("0 0 */40 * *", "0 0 1 * *", "day of month: */40 means only 1"),
        ("007 09 * * *", "07 09 * * *", ""),
        ("7~7 3 * * sat~sat", "7 3 * * 6", ""),
        ("0 22-2 * * *", "0 22-23,0-2 * * *", "Debian's cron never runs it"),
        ("0 0 28-3/2 * *", "0 0 28,30,2 * *", "wraps around and will run"),
        ("0 0 0-2 * *", "0 0 1,2 * *", ""),
        ("5/15 * * * *", "5/15 * * * *", ""),
        ("0 9 * * 1#2", "0 9 * * 1#2", "Debian's cron ignores the #"),
        ("*5 1.5 * * *", "* 1 * * *", "minute: *5 is read only up to *"),
        ("0 0 31 2 mon", "0 0 31 2 mon", ""),
        ("*/15 8-18/2 L-3,1 jan-mar/2 *", "*/15 8-18/2 l-3,1 jan-mar/2 *", ""),
        ("0 0 31 2 *", None, "never occurs"),
        ("0 0 31 apr,jun */2", None, "never occurs"),
        ("0 9 */100,1-7 * 1", "0 9 * * mon#1", ""),
        ("0 9 */32,1-7,15-21 * sun,7", "0 9 * * sun#1,sun#3", ""),
    ],
)
def test_time_fields_that_cron_implementations_accept_are_imported(
    schedule, jobs, times, expression, warning
):
    result = schedule(IMPORT, f"@daily good\n{times} a\n")
    job = by_program(jobs).get("a")
    assert (job and job.schedule.expression) == expression
    assert warning in result.stderr
    assert result.stderr.startswith("Warning: crontab:2: ") == bool(warning)


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("@reboot a", "move this @reboot command to your init system"),
        ("0 0 */40 * mon a", "cannot express"),
        ("0 9 */100,8-14 * 1 a", "only if day 1,8-14 is such a weekday"),
        ("MAILTO=$ADMIN", "MAILTO: expected addresses"),
    ],
)
def test_line_that_cannot_be_carried_over_imports_nothing(schedule, jobs, line, problem):
    refusal = schedule(IMPORT, f"@daily good\n{line}\n", code=1).stderr
    assert ("crontab:2: " in refusal, problem in refusal, jobs()) == (True, True, {})
    assert "1 created" in schedule(IMPORT, f"@daily good\n# {line}\n").stdout


def test_renamed_crontab_is_refused_until_it_has_its_old_name(schedule, jobs):
    text = "DB_PASSWORD=secret\n0 22-2 * * sat backup\n"
    schedule("import web.cron --queue cron", text)
    refusal = schedule("import new.cron --queue cron", text + "@daily other\n", code=1).stderr
    assert "new.cron:2: the crontab 'web-cron' already runs this line" in refusal
    assert len(jobs()) == 1
    assert "1 created" in schedule("import new.cron --queue cron --name web-cron").stdout
    # Other variables, other times and another machine's queue make other work.
    schedule("import second --queue cron", text.replace("secret", "other"))
    schedule("import third --queue cron", text.replace("0 22", "5 22"))
    schedule("import new.cron --queue host-b", text)
    assert len(jobs()) == 5


def test_a_random_range_keeps_its_value_and_differs_between_commands(schedule, jobs):
    schedule(IMPORT, "".join(f"~ 1~5 * * * ./job{number}\n" for number in range(8)))
    times = {tuple(job.schedule.expression.split()[:2]) for job in jobs().values()}
    assert len(times) > 4
    assert {hour for _, hour in times} <= set("12345")
    assert "8 unchanged" in schedule(IMPORT).stdout


def test_changing_a_line_to_a_date_that_never_occurs_removes_its_job(schedule, jobs):
    schedule(IMPORT, "0 1 * * * a\n")
    assert "1 removed" in schedule(IMPORT, "0 0 31 2 * a\n").stdout
    assert not jobs()


def test_cronie_options_and_busybox_continuations_are_not_part_of_the_command(schedule, jobs):
    result = schedule(IMPORT, "@daily -n a -n\n@daily b \\\n  --all\n")
    commands = {job.payload["args"]["command"] for job in jobs().values()}
    assert commands == {"a -n", "b   --all"}
    assert not result.stderr


@pytest.mark.parametrize(
    "text",
    [
        "@daily deployer /srv/app/bin/report",
        "@daily app_user cd /srv && make\n@hourly app_user rotate-keys now",
        "@daily postgres pg_dump shop",
        "# m h dom mon dow user\tcommand\n@daily alice rotate-keys",
    ],
)
def test_crontab_with_a_user_column_is_rejected_without_the_system_flag(schedule, jobs, text):
    assert "import this file with --system" in schedule(IMPORT, text, code=1).stderr
    assert not jobs()
    assert not schedule(f"{IMPORT} --no-system").stderr


def test_file_in_cron_d_is_rejected_without_the_system_flag(schedule, tmp_path):
    (tmp_path / "cron.d").mkdir()
    error = schedule("import cron.d/app --queue cron", "@daily node rotate-keys", code=1).stderr
    assert "'node' looks like a user column" in error


def test_ordinary_crontab_commands_get_no_warning(schedule):
    commands = ("php /srv/cron.php", "find /tmp -delete 2>&1", "a && b &>log", "a >/dev/null &")
    assert not schedule(IMPORT, "".join(f"@daily {each}\n" for each in commands)).stderr
    doubtful = schedule(IMPORT, "@daily php /srv/cron.php\n@daily my-tool /srv/data\n")
    assert "crontab:2: 'my-tool' is run as a program" in doubtful.stderr


@pytest.mark.parametrize("line", ["survey run 00{}", "survey{} run"])
def test_possible_user_column_gets_one_warning_for_the_whole_file(line):
    text = "".join(f"0 * * * * {line.format(number)}\n" for number in range(4))
    (warning,) = read_crontab("crontab", text, system=None).warnings
    assert warning.startswith("crontab:1: ")
    assert "if it is a user" in warning


def test_forgotten_user_is_named_although_an_unknown_program_comes_first():
    text = "@daily php /srv/cron.php\n@daily my-tool /srv/data\n@daily deploy /srv/run\n"
    (warning,) = read_crontab("crontab", text, system=None).warnings
    assert "'deploy' in line 3" in warning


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
        "@daily curl http://host/a%20b",
        "@daily printf '%s' a",
    ],
)
def test_a_line_that_cron_users_often_misread_gets_a_warning(line):
    [warning] = read_crontab("tab", f'MAILTO=""\n{line}', system=False).warnings
    assert warning.startswith("tab:2: ")


MAIL = """\
@daily /bin/silent
MAILTO=ops@example.com
@daily /bin/backup
MAILTO=""
@daily /bin/quiet
MAILFROM=cron@example.com
MAILTO="b@example.com, a@example.com"
@daily /bin/report
"""


def mailed(cluster, jobs):
    """The arguments of the mail about each program's failure."""
    rules = cluster.client().notification_rules()
    by_tag = {rule.condition.tags[0]: rule.job.args for rule in rules if rule.owner}
    found = {
        name: by_tag.pop(t) for name, j in by_program(jobs).items() for t in {*j.tags} & {*by_tag}
    }
    assert not by_tag, "a rule watches no job"
    return found


def test_mailto_becomes_a_rule_for_the_lines_below_it(schedule, jobs, cluster):
    assert "would create rule mailto-" in schedule(f"{IMPORT} --dry-run", MAIL).stdout
    assert cluster.client().notification_rules() == []
    assert "timeball notify worker" in schedule(IMPORT).stdout
    report = {"sender": "cron@example.com", "to": ["a@example.com", "b@example.com"]}
    assert mailed(cluster, jobs) == {"backup": {"to": ["ops@example.com"]}, "report": report}
    assert " rule " not in schedule(IMPORT).stdout

    schedule("import other --queue cron", "MAILTO=ops@example.com\n@hourly /bin/other\n")
    schedule(IMPORT, MAIL.replace("MAILTO=ops@example.com", ""))
    assert mailed(cluster, jobs) == {"report": report, "other": {"to": ["ops@example.com"]}}


def test_mailto_whose_rule_is_refused_imports_nothing(schedule, jobs, monkeypatch):
    async def refuse(*_, **__):
        raise PermissionDenied("this key may not use queue 'notifications'")

    monkeypatch.setattr(Client, "put_notification_rule", refuse)
    assert "MAILTO cannot be carried over" in schedule(IMPORT, MAIL, code=1).stderr
    assert jobs() == {}


def test_mailto_without_a_domain_is_reported(schedule, jobs, cluster):
    result = schedule(IMPORT, "MAILTO=root\n@daily /bin/b\n")
    assert "crontab:1: MAILTO has no domain" in result.stderr
    assert mailed(cluster, jobs) == {"b": {"to": ["root"]}}
