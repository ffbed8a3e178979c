"""The CSV exports of the web UI and of the command line, in a real spreadsheet."""

import asyncio
import csv
import io
import random

import pytest
import pytest_asyncio
from click.testing import CliRunner

from support.api_keys import ADMIN
from support.real_clusters import RealCluster
from support.spreadsheets import cells_of
from timeball.client import Failure, NewJob, Retry, Success
from timeball.client.cli.commands import audit, history
from timeball.client.cli.export import as_text

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.asyncio(loop_scope="session")]

FORMULAS = [
    *("=1+1", "a;=1+1;b", 'a;"=1+1";b', "a; =1+1;b", "a\t=1+1\tb", "a\n=1+1\nb", "a\r=1+1\rb"),
    *("a,=1+1,b", 'a",=1+1,"b', "\0=1+1", "a;\0=1+1;b", ";=1+1;", "a;;=1+1;=2+2;", "a;'=1+1;b"),
]
VALUES = ["007", "1e3", "TRUE", "Mar 5", "5 March 2026", "1 PM", "€5", "12:30", "1" * 16]


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    """One node, so that no read lags behind a write."""
    async with RealCluster.in_directory(tmp_path_factory.mktemp("csv"), names=("a",)) as cluster:
        yield cluster


async def from_page(tab, route):
    await tab.go(route)
    async with tab.page.expect_download() as download:
        await tab.page.get_by_role("button", name="Export CSV").click()
    return (await (await download.value).path()).read_bytes()


async def from_command(cluster, command, *arguments):
    arguments = ["--format", "csv", *arguments]
    environment = ADMIN.variables(cluster.urls)
    result = await asyncio.to_thread(CliRunner().invoke, command, arguments, env=environment)
    assert result.exit_code == 0, result.output
    return result.stdout_bytes


def rows_of(export):
    return list(csv.DictReader(io.StringIO(export.decode("utf-8-sig"), newline="")))


async def test_no_cell_is_a_formula_whichever_separator_is_chosen(admin, client, cluster, tmp_path):
    for text in FORMULAS + VALUES:
        payload = {"task": "send", "args": {"text": text, text: 1}}
        await client.create(queue="export", tenant=text, payload=payload)
    await client.pause_tenant("a;=1+1;b")
    unfinished = ("--queue", "export", "--state", "any")
    exports = {
        "unescaped": b'"x",";=1+1;","a\t=1+1\tb","=1+1"\r\n',
        "page": await from_page(admin, "executions?queue=export"),
        "command": await from_command(cluster, history.export, *unfinished),
        "audit-page": await from_page(admin, "audit"),
        "audit-command": await from_command(cluster, audit.export),
    }
    files = [tmp_path / f"{name}.csv" for name in exports]
    for file, content in zip(files, exports.values(), strict=True):
        assert b"=1+1" in content
        file.write_bytes(content)
    # Calc takes a quoted field to go on until a quote and a separator. Excel ends it at the quote.
    for reading in [(";", '"'), (";", ""), ("\t", ""), (",", '"')]:
        sheets = dict(zip(exports, await asyncio.to_thread(cells_of, files, *reading), strict=True))
        formulas = {name: [x.formula for x in sheets[name] if x.formula] for name in sheets}
        assert formulas.pop("unescaped"), "this spreadsheet must be able to show the fault"
        assert all(sheets.values())
        assert formulas == {name: [] for name in formulas}, reading
    for name in ("page", "command"):
        assert {cell.text for cell in sheets[name]} >= {f"'{text}" for text in VALUES}


async def test_the_page_escapes_every_text_as_the_command_does(admin, client):
    pieces = [*"=+-@';,\"\t\r\n\0 .:/$€\uff1dae07", "1799509365000", "mar", "PM", "true"]
    rng = random.Random(1)
    texts = FORMULAS + VALUES
    texts += ["".join(rng.choices(pieces, k=rng.randint(1, 4))) for _ in range(1_000 - len(texts))]
    calls = [
        {f"a{at}": texts[at] for at in range(start, start + 50)} for start in range(0, 1_000, 50)
    ]
    calls = [dict(zip(calls[0], one.values(), strict=True)) for one in calls]
    jobs = [NewJob(queue="rule", payload={"task": "send", "args": args}) for args in calls]
    created = await client.create_many(jobs)
    rows = {row["job_id"]: row for row in rows_of(await from_page(admin, "executions?queue=rule"))}
    for job, args in zip(created, calls, strict=True):
        found = {text: rows[job.job_id][f"args.{name}"] for name, text in args.items()}
        assert found == {text: as_text(text) for text in args.values()}


async def test_job_that_succeeded_at_last_has_its_tenant_no_error_and_an_id_to_search_for(
    admin, client, cluster
):
    job = await client.create(queue="flaky", tenant=42, retry=Retry(initial_ms=1))
    [held] = (await client.claim(worker="w", queue="flaky", wait_ms=20_000)).executions
    await client.fail([Failure(held.execution_id, held.token, error_type="Timeout")])
    [row] = rows_of(await from_page(admin, "executions?queue=flaky"))
    assert row["error"] == "Timeout"
    [held] = (await client.claim(worker="w", queue="flaky", wait_ms=20_000)).executions
    await client.complete([Success(held.execution_id, held.token)])

    [row] = rows_of(await from_page(admin, "executions?queue=flaky&state=succeeded"))
    [line] = rows_of(await from_command(cluster, history.export, "--queue", "flaky"))
    assert (row["error"], line["error_type"]) == ("", "")
    for one in (row, line):
        assert (one["execution_id"], one["job_id"]) == (job.execution_id, job.job_id)
        assert one["tenant"] == "42"
