"""A program that PyInstaller has built runs its worker."""

import sys
import sysconfig
from pathlib import Path

import pytest

from support.building import ROOT, copy_sources, install, run
from support.real_clusters import RealCluster

pytestmark = pytest.mark.timeout(600)

PROGRAM = """
import sys
import sysconfig
from pathlib import Path
from timeball import App, Cron, current_execution

app = App("shop")

@app.task(run_in=sys.argv[1])
def add(a: int, b: int) -> int:
    return current_execution().sync.checkpoint("sum", sum, [a, b])

@app.task(schedule=Cron("0 9 * * mon", "Europe/Berlin"))
def weekly_report() -> None: ...

with app.running():
    print(add.enqueue(1, 2).result())
job = add.enqueue(3, 4)
app.run(until_empty=True)
print(job.result())
"""


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    if not Path(*sysconfig.get_config_vars("LIBDIR", "INSTSONAME")).exists():
        pytest.skip("PyInstaller needs a Python with its shared library")
    home = tmp_path_factory.mktemp("frozen")
    run(sys.executable, "-m", "venv", "--without-pip", "venv", cwd=home).check_returncode()
    python, sources = home / "venv/bin/python", copy_sources(home / "sources")
    install(python, "--constraint", ROOT / "constraints.txt", sources, "pyinstaller==6.22.3")
    (home / "shop.py").write_text(PROGRAM)
    built = run(python, "-m", "PyInstaller", "shop.py", cwd=home)
    assert built.returncode == 0, built.stderr
    return home / "dist/shop/shop"


async def test_frozen_worker_runs_the_jobs_of_a_cluster(program, tmp_path):
    async with RealCluster.in_directory(tmp_path, secure=False) as cluster:
        done = run(program, "thread", cwd=tmp_path, TIMEBALL_URLS=",".join(cluster.urls))
    assert done.stdout == "3\n7\n", done.stderr


@pytest.mark.parametrize(("run_in", "what"), [("thread", "its node"), ("process", "task")])
def test_frozen_program_refuses_what_needs_python(program, tmp_path, run_in, what):
    done = run(program, run_in, cwd=tmp_path, TIMEBALL_URLS="dir:jobs")
    assert f"a frozen program has no Python for {what}" in done.stderr
