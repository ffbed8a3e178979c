"""Resumes runs that hold a script's classes, whichever release and worker have suspended them.

Run `make test-upgrade`, or this script. It needs the git history.
"""

import asyncio
import itertools
import os
import subprocess
import tempfile
from functools import partial
from pathlib import Path

from compatibility.digests.processes import PREVIOUS, extract, python
from support.script_runs import SCRIPT, STARTS, TASKS, resume, suspend
from timeball.client import SyncClient
from timeball.cluster.dev.local_cluster import LocalCluster

COMMITS = {"0.22.0": "c697f6c5", "0.23.0": "0.23.0", PREVIOUS: PREVIOUS}
"""Their workers store the classes of a script differently. Only the last may come back."""
OWN = "this checkout"


def check(directory: Path, url: str) -> None:
    (directory / "main.py").write_text(SCRIPT, "utf-8")
    code = {name: extract(commit, directory / name) for name, commit in COMMITS.items()}

    def work(release, start):
        command = [*python(code.get(release)), *STARTS[start]]
        variables = os.environ | {"TIMEBALL_URLS": url}
        ended = subprocess.run(
            command, cwd=directory, env=variables, capture_output=True, timeout=300, check=False
        )
        assert ended.returncode == 0, ended.stderr.decode()

    with SyncClient(url) as client:
        origins = list(itertools.product((*COMMITS, OWN), STARTS))
        sets = {each: suspend(client, partial(work, *each), len(STARTS)) for each in origins}
        for place, start in enumerate(STARTS):
            runs = {run: origin for origin in origins for run in sets[origin][place]}
            states = resume(client, partial(work, OWN, start), runs)
            failed = [x for x in zip(runs.values(), states, strict=True) if x[1] != "succeeded"]
            assert not failed, f"{start} has not resumed {failed}"
            print(f"{start} has resumed {len(runs)} runs of {len(origins)} kinds of workers")

        # After a rollback.
        for start in STARTS:
            [runs] = suspend(client, partial(work, OWN, start))
            states = resume(client, partial(work, PREVIOUS, start), runs)
            assert states == ["succeeded"] * len(TASKS), f"{start} of {PREVIOUS}: {states}"
            print(f"{start} of {PREVIOUS} has resumed the runs of {OWN}")


async def main(directory: Path) -> None:
    async with LocalCluster.in_directory(directory, names=("a",)) as cluster:
        await asyncio.to_thread(check, directory, cluster.urls[0])


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(main(Path(temporary)))
