"""`timeball schedule apply`, `list` and `export`."""

import json
from datetime import UTC, datetime

import msgspec
import pytest

from timeball.client import Cron, Every, Retry, Worker, messages, task
from timeball.client.api.client import Client
from timeball.cluster.api import routes

FILE = '''\
owner = "billing"

[defaults]
queue = "reports"
time_zone = "Europe/Berlin"
retry = { max_attempts = 3 }

[schedules.nightly]
cron = "0 3 * * mon-fri"
task = "report"
args = { kind = "größe" }
retry = { initial = "10s" }
timeout = "1h"

[schedules."reports.tidy"]
every = "5m"
command = """
[schedules.nightly]
cron = "a line of the command" """
env = { LANG = "C" }
'''
HEAD = 'owner = "billing"\n[schedules.good]\nevery = "1m"\n[schedules.bad]\n'


def test_a_file_creates_its_jobs_and_applying_it_again_changes_nothing(schedule, jobs):
    planned = schedule("apply s.toml --dry-run", FILE).stdout
    assert "would create nightly: At 03:00 on Monday to Friday (Europe/Berlin)" in planned
    assert not jobs()
    assert "2 created, 0 changed, 0 removed, 0 unchanged" in schedule("apply s.toml").stdout
    before = jobs()
    nightly = before["nightly"]
    assert (nightly.queue, nightly.task, nightly.timeout_ms) == ("reports", "report", 3_600_000)
    assert nightly.payload == {"task": "report", "args": {"kind": "größe"}}
    assert nightly.retry == Retry(max_attempts=3, initial_ms=10_000)
    assert before["reports.tidy"].requires == ("run-commands",)

    assert schedule("apply s.toml").stdout == "0 created, 0 changed, 0 removed, 2 unchanged\n"
    assert jobs() == before
    edited = schedule("apply s.toml --json", FILE.replace("0 3", "0 4").replace("1h", "2h"))
    change = json.loads(edited.stdout)["changes"][0]
    assert (change["action"], change["fields"]) == ("change", ["schedule", "timeout"])
    assert (jobs()["nightly"].job_id, jobs()["nightly"].version) == (nightly.job_id, 2)


@pytest.mark.parametrize(
    "data",
    [
        b"\xef\xbb\xbf" + FILE.encode(),
        FILE.replace("\n", "\r\n").encode(),
        FILE.rstrip().encode(),
        FILE.replace("Europe/Berlin", "europe/berlin").replace('"1h"', '"1H"').encode(),
    ],
    ids=["bom", "crlf", "no final newline", "letter case"],
)
def test_schedule_file_means_the_same_with_a_byte_order_mark_and_any_line_ending(schedule, data):
    schedule("apply s.toml", FILE)
    assert "0 changed, 0 removed, 2 unchanged" in schedule("apply s.toml", data).stdout


@pytest.mark.parametrize(
    ("encoding", "cause"),
    [("utf-16", "UTF-16"), ("utf-16-le", "UTF-16"), ("cp1252", "line 2 is not UTF-8")],
)
def test_schedule_file_in_another_encoding_is_refused_by_name(schedule, jobs, encoding, cause):
    data = f"\n# Zoë\n{FILE}".encode(encoding)
    assert cause in schedule("apply s.toml", data, code=2).stderr
    assert not jobs()


def test_prune_removes_only_the_jobs_of_this_owner(schedule, jobs, cluster):
    schedule("apply s.toml", FILE)
    schedule("apply other.toml", 'owner = "billing-2"\n[schedules.other]\nevery = "1m"')
    cluster.client().put_job("manual", queue="reports", schedule=Every(interval_ms=60_000))
    shorter = FILE.partition('[schedules."reports')[0]
    schedule("apply s.toml", shorter)
    assert "would remove reports.tidy" in schedule("apply s.toml --prune --dry-run").stdout
    assert len(jobs()) == 4
    schedule("apply s.toml --prune")
    assert sorted(jobs()) == ["manual", "nightly", "other"]
    assert "needs an owner" in schedule("apply s.toml --prune", 'owner = ""', code=1).stderr


def test_a_job_of_another_owner_is_replaced_only_on_request(schedule, jobs):
    schedule("apply s.toml", FILE)
    other = FILE.replace("billing", "shop")
    error = schedule("apply s.toml", other, code=1).stderr
    assert "s.toml: nightly: this job is managed by 'billing'" in error
    assert jobs()["nightly"].tags == ("managed-by:billing",)
    schedule("apply s.toml --take-over")
    assert jobs()["nightly"].tags == ("managed-by:shop",)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (HEAD + 'cron = "61 * * * *"', ": bad: cron: minute: 61 is not within 0-59"),
        (HEAD + 'cron = "@daily"\ntime_zone = "Berlin"', ": bad: time_zone: 'Berlin' is not"),
        (HEAD + 'Cron = "@daily"', ": bad: Cron: unknown key (did you mean 'cron'?)"),
        (HEAD + "max_attempts = 5", ": bad: max_attempts: unknown key (did you mean 'retry.max_"),
        (HEAD + "every = 5", ": bad: every: '5' has no unit"),
        (HEAD + 'every = "5ms"', ": bad: every: Expected"),
        (HEAD + "priority = 1", ": bad: needs one of these keys: cron, every, rules"),
        (HEAD + 'every = "1m"\ncron = "@daily"', ": bad: cron: `every` and `cron` exclude"),
        (HEAD + 'every = "1m"\noverlap = "Skip"', ": bad: overlap: Invalid enum value 'Skip'"),
        (HEAD + 'every = "1m"\nqueue = "a b"', ": bad: queue: expected a name"),
        (HEAD + 'every = "1m"\nuser = "root"', ": bad: user: allowed only together with"),
        (HEAD + 'every = "1m"\ncommand = " "', ": bad: command: the command must not be empty"),
        (HEAD + 'every = "1m"\npayload = nan', ": bad: payload: nan is not a number"),
        pytest.param(
            HEAD + f'every = "1m"\npayload = "{"x" * 2_200_000}"',
            ": bad: a payload has at most",
            id="large",
        ),
        (HEAD + f'every = "1m"\npayload = {2**70}', ": bad: "),
        (HEAD + 'every = "1m"\nstart = 2030-01-01T09:00:00', ": bad: start: "),
        (HEAD + 'every = "1m"\n[schedules.bad.retry]\nmax = "1ms"', ": bad: retry.max: must be"),
        (HEAD + 'every = "1m"\nexclude = [\n{ window = "x" }]', ": bad: exclude[0].window: "),
        (HEAD + "cron = “@daily”", ": not valid TOML: Invalid value (at line 5, column 8)"),
        (HEAD + "[schedules.good]", ": not valid TOML: Cannot declare"),
        (HEAD + '[schedules.bad.x]\nevery = "1m"', 'in quotes: [schedules."bad.x"]'),
        (HEAD.replace("bad", '"café"') + 'every = "1m"', ": café: expected a name of"),
        (FILE.replace("Berlin", "Bonn"), ": defaults.time_zone: 'Europe/Bonn' is not"),
        (FILE.replace('"C"', "1"), ": reports.tidy: env"),
        (FILE.replace("0 3", "0 33"), ": nightly: cron: hour"),
        (FILE.replace("billing", "code"), ": owner: 'code' is reserved"),
        (FILE.partition("\n")[2], ": owner: missing"),
        ("0 3 * * * backup", "not valid TOML"),
    ],
    ids=lambda value: ascii(value[-25:]),
)
def test_invalid_key_of_a_schedule_file_is_named_and_nothing_changes(schedule, jobs, text, message):
    error = schedule("apply s.toml", text, code=1).stderr
    assert message in error
    assert error.startswith("Error: s.toml:")
    assert len(error.splitlines()) == 2
    assert not jobs()


def test_a_change_that_the_cluster_forbids_stops_the_whole_file(schedule, jobs):
    schedule("apply s.toml", FILE)
    before = jobs()
    moved = FILE.replace("0 3", "0 4") + 'queue = "elsewhere"'
    assert "s.toml: reports.tidy: queue: " in schedule("apply s.toml", moved, code=1).stderr
    assert jobs() == before


def test_a_job_that_changes_after_the_check_is_not_overwritten(schedule, jobs, monkeypatch):
    schedule("apply s.toml", FILE)
    apply = Client.apply_schedules

    async def check_then_edit(client, request):
        response = await apply(client, request)
        if request.dry_run:
            await client.update_job(response.results[0].job_id, priority=1)
        return response

    monkeypatch.setattr(Client, "apply_schedules", check_then_edit)
    error = schedule("apply s.toml", FILE.replace("0 3", "0 4"), code=1).stderr
    assert "nightly: another request changed the job" in error
    assert "Stopped after 0 of 1 changes" in error
    assert jobs()["nightly"].priority == 1


def test_prune_in_several_requests_keeps_every_job_of_the_file(schedule, jobs, monkeypatch):
    def file_of(names):
        return 'owner = "o"\n' + "".join(f'[schedules.{name}]\nevery = "1h"\n' for name in names)

    schedule("apply s.toml", file_of("abcdefghijk"))
    monkeypatch.setattr(messages, "MAX_KEPT_NAMES", 2)
    monkeypatch.setattr(messages, "MAX_BATCH", 2)
    report = schedule("apply s.toml --prune", file_of("jdhei")).stdout
    assert report.endswith("0 created, 0 changed, 6 removed, 5 unchanged\n")
    assert list(jobs()) == list("dehij")


def test_expired_schedule_does_not_block_the_file(schedule, jobs):
    result = schedule("apply s.toml", HEAD + 'every = "1m"\nuntil = 2001-01-01T00:00:00Z')
    assert "skipped bad: it has no future run time" in result.stdout
    assert list(jobs()) == ["good"]


def test_a_large_file_shows_progress_and_is_checked_to_its_end(schedule, jobs):
    text = 'owner = "many"\n' + "".join(f'[schedules.j{n}]\ncron = "@daily"\n' for n in range(600))
    error = schedule("apply s.toml", text + '[schedules.z]\ncron = "x"', code=1).stderr
    assert "s.toml: z: cron" in error
    assert not jobs()
    progress = schedule("apply s.toml", text).stderr.splitlines()
    assert progress == [
        f"{stage} {n} of 600" for stage in ("checked", "applied") for n in (500, 600)
    ]
    assert len(jobs()) == 600


def test_applying_an_exported_file_changes_nothing(schedule, cluster):
    schedule("apply s.toml", FILE)
    schedule("import tab -q cron --system", "A=b\n@daily root cat%x\n")
    client = cluster.client()
    union = messages.Union(
        [
            messages.EveryRule(interval_ms=1_500),
            messages.CronRule("0 9 * * *", "Asia/Tokyo"),
            messages.AtRule(["2040-01-01T00:00:00Z"]),
        ],
        exclude=[messages.DatesExcluded(["2030-12-24"]), messages.WindowExcluded("* 0 * * *")],
        jitter_ms=10,
        catch_up="all",
        catch_up_window_ms=5_000,
        until="2050-01-01T00:00:00Z",
        pause_on_failure=True,
    )
    retry = Retry(backoff="list", delays_ms=(0, 90_000), non_retryable_errors=("E",))
    client.put_job("all", schedule=union, retry=retry, tags=["managed-by:code", "x"], priority=9)
    client.put_job("named", schedule=Cron("@daily"), task="send", requires=["gpu"])
    uses = [messages.LimitUse("tenant", 'a "b"', 3), messages.LimitUse("total")]
    client.put_job("limited", schedule=Cron("@daily"), limits=uses)
    payloads = [
        {"z": {"nested": [1.5e300, True, {}]}, "a b": '\x7f\x1b"\\\n😀\u2028'},
        {"a": None},
        [b"\xff", datetime(2030, 1, 1, tzinfo=UTC)],
        {"task": "send", "args": {}},
        {"args": {"a": 1}, "task": "send"},
        {"task": "timeball.command", "args": {"command": "true"}},
        "",
        2**64 - 1,
    ]
    for number, payload in enumerate(payloads):
        client.put_job(f"payload.{number}", schedule=Cron("@daily"), payload=payload)
    unnamed = client.create(schedule=Every(interval_ms=60_000)).job_id

    exported = schedule("export --show-sensitive")
    assert f"without a name are left out: {unnamed}" in exported.stderr
    assert 'command = "cat"' in exported.stdout
    applied = schedule("apply all.toml", exported.stdout).stdout
    assert applied == "0 created, 0 changed, 0 removed, 14 unchanged\n"
    own = schedule("export --owner billing --show-sensitive").stdout
    applied = schedule("apply own.toml --prune", own).stdout
    assert applied == "0 created, 0 changed, 0 removed, 2 unchanged\n"


def test_schedule_list_shows_description_next_run_and_last_outcome(schedule, cluster):
    @task(name="report", queue="reports")
    async def report(kind: str) -> None:
        assert kind == "größe"

    schedule("apply s.toml", FILE)
    with cluster.working(lambda client: Worker(client, tasks=[report])):
        cluster.advance_to(next(cluster.client().schedules()).next_at)
        cluster.advance(seconds=1)
    heading, row, note, *rest = schedule("list").stdout.splitlines()
    assert " ".join(heading.split()) == "NAME JOB QUEUE OWNER HEALTH NEXT RUN LAST OUTCOME"
    name, _, queue, owner, _, next_run, outcome, _ = row.split()
    assert (name, queue, owner, outcome) == ("nightly", "reports", "billing", "succeeded")
    assert next_run.endswith("T02:00:00.000Z")
    assert note.startswith("    At 03:00 on Monday to Friday (Europe/Berlin): report")
    assert "waiting" in rest[0]
    assert "more than 1" in schedule("list --limit 1").stderr


WORKFLOW = """\
owner = "data"
[schedules.etl]
cron = "@daily"
queue = "etl"
retry = { max_attempts = 2 }
tags = ["nightly"]
[schedules.etl.steps.extract]
task = "extract"
args = { table = "orders" }
[schedules.etl.steps."load.all"]
command = "load --all"
queue = "hosts"
after = ["extract"]
when = "always"
delay = "5m"
retry = { initial = "1m" }
"""


def test_schedule_file_can_schedule_a_workflow(schedule, cluster):
    schedule("apply s.toml", WORKFLOW)
    job = cluster.client().job_by_name("etl")
    extract, load = (msgspec.convert(step, messages.NewStep) for step in job.steps.values())
    assert (extract.queue, extract.task, extract.retry, extract.tags) == (
        "etl",
        "extract",
        Retry(2),
        (),
    )
    assert (load.after, load.when, load.schedule.delay_ms) == (("extract",), "always", 300_000)
    assert (load.queue, load.requires, load.retry) == (
        "hosts",
        ("run-commands",),
        Retry(2, initial_ms=60_000),
    )
    assert "a workflow of 2 steps" in schedule("list").stdout
    assert "1 unchanged" in schedule("apply all.toml", schedule("export").stdout).stdout
    assert "changed etl (steps)" in schedule("apply s.toml", WORKFLOW.replace("5m", "6m")).stdout


@pytest.mark.parametrize(
    ("right", "wrong", "message"),
    [
        ('["extract"]', '["extrct"]', ": etl: steps.load.all.after: unknown step 'extrct'"),
        ("args =", "argz =", ": etl: steps.extract.argz: unknown key"),
        ('"always"', '"never"', ": etl: steps.load.all.when: Invalid enum value"),
        ('tags = ["nightly"]', 'command = "x"', ": etl: command: `steps` and `command` exclude"),
    ],
)
def test_invalid_step_in_a_schedule_file_is_named(schedule, jobs, right, wrong, message):
    assert message in schedule("apply s.toml", WORKFLOW.replace(right, wrong), code=1).stderr
    assert not jobs()


def test_a_cluster_without_schedule_files_is_named_as_the_cause(request, monkeypatch):
    older = tuple(each for each in routes.ENDPOINTS if not each.id.endswith("Schedules"))
    monkeypatch.setattr(routes, "ENDPOINTS", older)
    schedule = request.getfixturevalue("schedule")
    assert "older release, upgrade it" in schedule("apply s.toml", FILE, code=1).stderr


def test_schedule_that_has_used_up_its_runs_starts_again_only_if_changed(cluster, schedule, jobs):
    once = HEAD + 'every = "1m"\nmax_runs = 1'
    schedule("apply s.toml", once)
    cluster.advance(minutes=2)
    assert "skipped bad: it has no future run time" in schedule("apply s.toml", once).stdout
    assert "created bad" in schedule("apply s.toml", once + "\npriority = 1").stdout
