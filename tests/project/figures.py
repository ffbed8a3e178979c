"""Measures the README's figures, and prints their tables in Markdown. `make figures` runs it.

Each build is an installation of this checkout. Their runs alternate, so that a host whose speed
varies favours neither. Every run is listed, and its whole report is kept.
"""

import json
import os
import subprocess
from collections import defaultdict
from pathlib import Path

import click

from timeball.bench.load.headline import RATE

CLIENTS = {"raw": "a minimal client", "library": "Python tasks"}
NODES = {1: "one node", 3: "three nodes"}
LAG_COLUMNS = {
    "jobs a second": lambda report: f"{report['rate_achieved']:,.0f}",
    "p50, ms": lambda report: f"{report['fire_lag_ms']['p50']:,.1f}",
    "p99, ms": lambda report: f"{report['fire_lag_ms']['p99']:,.1f}",
    "latest, ms": lambda report: f"{report['fire_lag_ms']['max']:,.0f}",
    "refused": lambda report: f"{report['refused']:,}",
}
SECURITY = {"no TLS or keys": "", "TLS and a key": "--secure"}
FLEET_COLUMNS = {
    **LAG_COLUMNS,
    "leader, µs a job": lambda report: f"{report['cpu_us_per_execution']['leader'] or 0:,.0f}",
}
SHORTEST_S = 2.0


class Bench:
    """Runs `timeball bench`. `pythons` has the interpreter of each build."""

    def __init__(self, pythons, directory):
        self.pythons = pythons
        self._directory = directory.resolve()
        self._directory.mkdir(parents=True, exist_ok=True)
        self._reports = self._directory / "reports.jsonl"
        self._reports.unlink(missing_ok=True)

    def run(self, build, arguments):
        """Return a report. Exit if the run fails or breaks a guarantee."""
        title = f"{build}: timeball bench {arguments}"
        click.echo(title, err=True)
        done = subprocess.run(
            [self.pythons[build], "-P", "-m", "timeball.client.cli", "bench", *arguments.split()],
            # /tmp may be in memory, where a sync costs nothing.
            env=os.environ | {"TMPDIR": str(self._directory)},
            stdout=subprocess.PIPE,
            text=True,
            check=False,
        )
        if done.returncode:
            raise click.ClickException(f"{title} exited with {done.returncode}\n{done.stdout}")
        report = json.loads(done.stdout)
        with self._reports.open("a") as file:
            print(json.dumps({"run": title, **report}), file=file)
        return report


def measure_lags(bench, runs, scale):
    """Return the reports of each row, by its load and its build."""

    def run(build, arguments, seconds):
        seconds = max(seconds * scale, SHORTEST_S)
        return bench.run(build, f"{arguments} --rate {RATE * scale} --seconds {seconds} --json -")

    rows = defaultdict(list)
    for _ in range(runs):
        for client, name in CLIENTS.items():
            for build in bench.pythons:
                report = run(build, f"headline --client {client}", seconds=10)
                rows[f"{name}, for {report['seconds']:g} s", build].append(report)

    def add(condition, report):
        load = f"{CLIENTS['raw']}, for {report['seconds']:g} s{condition}"
        rows[load, "compiled"].append(report)

    add("", run("compiled", "fire-lag", seconds=300))
    every_s = max(15 * scale, SHORTEST_S / 2)
    report = run("compiled", f"fire-lag --kill-leader-every {every_s}", seconds=60)
    add(f", through {report['failover']['kills']} killed leaders", report)
    pending = round(1_000_000 * scale)
    report = run("compiled", f"fire-lag --pending {pending}", seconds=60)
    add(f", over {pending:,} waiting jobs", report)
    return rows


def measure_callers(bench, runs, scale):
    """Return the rates of four callers, by the number of nodes and the build."""
    seconds = max(6 * scale, SHORTEST_S)
    rates = defaultdict(list)
    for _ in range(runs):
        for nodes in NODES:
            for build in bench.pythons:
                report = bench.run(build, f"callers --nodes {nodes} --seconds {seconds}")
                rates[nodes, build].append(f"{report['jobs_per_s']:,}")
    return rates


def measure_fleet(bench, runs, scale):
    """Return the reports of a fleet on one node, by its security and the build."""
    arguments = f"--nodes 1 --rate {RATE * scale} --seconds {max(10 * scale, SHORTEST_S)} --json -"
    rows = defaultdict(list)
    for _ in range(runs):
        for security, flag in SECURITY.items():
            for build in bench.pythons:
                rows[security, build].append(bench.run(build, f"fleet {arguments} {flag}"))
    return rows


def describe_host(reports):
    versions = reports[0]["versions"]
    machine = reports[0]["machine"]
    loops_ns = [report["machine"]["loop_ns"] for report in reports]
    return (
        f"Timeball {versions['timeball']} and Python {versions['python']}, on {machine['cores']} "
        f"cores of {machine['processor']}, with `loop_ns` from {min(loops_ns):.0f} to "
        f"{max(loops_ns):.0f}. Each run is listed. Nothing was early, lost or accepted twice."
    )


def print_row(*cells):
    print(f"| {' | '.join(cells)} |", flush=True)


def print_heading(*cells):
    print()
    print_row(*cells)
    print("|---" * len(cells) + "|")


def print_table(title, columns, rows):
    print_heading(title, "core", *columns)
    for (load, _), reports in rows.items():
        cells = [" / ".join(map(column, reports)) for column in columns.values()]
        print_row(load, reports[0]["versions"]["core"], *cells)


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--default", required=True, help="The Python of the default install.")
@click.option("--compiled", required=True, help="The Python of the compiled build.")
@click.option("--directory", required=True, type=Path, help="For the nodes' data and the reports.")
@click.option("--runs", type=click.IntRange(1), default=3, help="Of each short measurement.")
@click.option(
    "--scale",
    type=click.FloatRange(0.001, 1),
    default=1.0,
    help="Multiplies the rate, the durations and the backlog.",
)
def main(default, compiled, directory, runs, scale):
    bench = Bench({"default": default, "compiled": compiled}, directory)
    lags = measure_lags(bench, runs, scale)
    rates = measure_callers(bench, runs, scale)
    fleets = measure_fleet(bench, runs, scale)

    print(describe_host([report for reports in lags.values() for report in reports]))
    print_table("fire lag on three nodes, with", LAG_COLUMNS, lags)
    print_heading("jobs a second from four callers", *bench.pythons)
    for nodes, name in NODES.items():
        print_row(name, *(" / ".join(rates[nodes, build]) for build in bench.pythons))
    print_table("a fleet on one node, with", FLEET_COLUMNS, fleets)


if __name__ == "__main__":
    main()
