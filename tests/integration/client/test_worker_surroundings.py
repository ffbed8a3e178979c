"""A real worker's output, its process index, its tasks' processes, and its place as process 1."""

import asyncio
import sys
from pathlib import Path

import pytest
import pytest_asyncio

from support.tasks.worker_programs import open_project
from timeball.client import Client

pytestmark = pytest.mark.asyncio(loop_scope="session")

TASKS = """\
import concurrent.futures, ctypes, fcntl, multiprocessing, os, subprocess, sys, time
from timeball import App

app = App("{queue}")
task = lambda function: app.task(name=function.__name__, queue="{queue}")(function)
in_process = lambda f: app.task(name=f.__name__, queue="{queue}", run_in="process")(f)
kept = []

@task
def report():
    print("done")
    print("done", file=sys.stderr)
    sys.stdout.buffer.write(b"done" * 100_000)

@in_process
def report_in_process():
    print("done")

@task
def echo():
    subprocess.run(["echo", "done"], check=True)

@in_process
def use(name: str):
    if name == "lock":  # as tqdm does
        kept.append(multiprocessing.RLock())
    elif name == "pool":
        with concurrent.futures.ProcessPoolExecutor(1) as pool:
            pool.submit(abs, 1).result()
    elif name == "tqdm":
        import tqdm
        list(tqdm.tqdm(range(3)))
    elif name == "joblib":
        import joblib
        joblib.Parallel(n_jobs=2)(joblib.delayed(abs)(n) for n in range(3))
    return os.getpid()

@in_process
def leave_child():
    return subprocess.Popen(["sleep", "600"]).pid

@task
def crash():
    ctypes.string_at(0)

@in_process
def crash_in_process():
    ctypes.string_at(0)

@task
def train(name: str = ""):
    index = os.environ["TIMEBALL_PROCESS_INDEX"]
    with open(f"gpu-{index}", "w") as gpu:
        fcntl.flock(gpu, fcntl.LOCK_EX | fcntl.LOCK_NB)
        print("training")
        while name and not os.path.exists(name):
            time.sleep(0.02)
    return index

@task
def orphan():
    shell = subprocess.run("sleep 0.1 & echo $!; exit 3", shell=True, capture_output=True)
    return [int(shell.stdout), shell.returncode]

@task
def wait_for_earlier():
    return kept[0].wait()

@task
def has_earlier_threads():
    return set(kept) <= set(os.listdir("/proc/self/task"))

if __name__ == "__main__":
    if os.path.exists("native"):  # a thread that Python does not know, as in Polars' pool
        libc = ctypes.CDLL(None)
        libc.pthread_create(ctypes.byref(ctypes.c_void_p()), None, libc.pause, None)
        kept += os.listdir("/proc/self/task")
    if os.path.exists("embedded"):
        with app.running():
            time.sleep(600)
    if os.path.exists("earlier"):
        kept.append(subprocess.Popen("exit 5", shell=True))
    if os.path.exists("enqueues"):
        echo.enqueue()
    app.run()
"""
AS_SCRIPT = ("sh", "-c", 'exec "$0" tasks.py')
"""Runs the script in place of the command that follows."""
LIKE_PROCESS_1 = (
    sys.executable,
    "-c",
    "import ctypes, os, sys; ctypes.CDLL(None).prctl(36, 1, 0, 0, 0);"
    "os.execvp(sys.argv[1], sys.argv[1:])",
)


@pytest_asyncio.fixture(loop_scope="session")
async def project(tmp_path, shared_cluster):
    async with open_project(tmp_path, shared_cluster.urls) as project:
        project.write(TASKS)
        yield project


def writing_to(sink):
    """Return a prefix that gives a command a pipe without a reader, or a file, as its output."""
    opened = "os.pipe()[1]" if sink == "pipe" else f"os.open({sink!r}, os.O_WRONLY)"
    program = f"import os, sys; sink = {opened}; os.dup2(sink, 1); os.dup2(sink, 2);"
    return (sys.executable, "-c", program + "os.execvp(sys.argv[1], sys.argv[1:])")


def is_in_proc(name):
    return Path("/proc", name).exists()


def line_of(text):
    return TASKS[: TASKS.index(text)].count("\n") + 1


@pytest.mark.parametrize(
    ("sink", "before"),
    [("pipe", ()), ("pipe", ("env", "PYTHONUNBUFFERED=1", *AS_SCRIPT)), ("/dev/full", ())],
)
async def test_no_job_fails_because_its_output_cannot_be_written(project, sink, before):
    worker = await project.run("worker tasks", (*writing_to(sink), *before))
    for task in ("report", "report_in_process", *(["echo"] if sink == "pipe" else [])):
        await project.result(await project.call(task))
    worker.process.terminate()
    assert await worker.exit_code() == 0


async def test_no_job_of_a_worker_inside_a_program_fails_because_of_its_output(project):
    (project.directory / "embedded").touch()
    await project.run("worker tasks", (*writing_to("pipe"), *AS_SCRIPT))
    await project.result(await project.call("report"))


@pytest.mark.parametrize("name", ["lock", "pool", "tqdm", "joblib"])
async def test_a_process_is_reused_despite_a_librarys_helpers_but_not_after_a_child(project, name):
    await project.run("worker tasks")
    first = await project.result(await project.call("use", name))
    assert await project.result(await project.call("use", name)) == first
    child = await project.result(await project.call("leave_child"))
    assert not is_in_proc(f"{child}/cwd")  # a zombie has no working directory
    assert await project.result(await project.call("use", name)) != first


async def test_a_segmentation_fault_shows_the_line_of_the_task(project):
    worker = await project.run("worker tasks")
    (attempt,) = (await project.ended(await project.call("crash_in_process"))).attempts
    assert "killed by SIGSEGV" in attempt.message
    line = line_of("def crash_in_process") + 1
    assert f'tasks.py", line {line} in crash_in_process' in attempt.message
    await project.call("crash")
    await worker.expect(f'tasks.py", line {line_of("def crash()") + 1} in crash\n')


async def test_a_replacement_never_shares_its_index_with_the_old_process(project):
    options = "--processes 2 --max-jobs 1 --drain 1ms --recycle-drain 5m"
    worker = await project.run(f"worker tasks {options}")
    slow = await project.call("train", "go")
    await worker.expect("training")
    others = {await project.result(await project.call("train")) for _ in range(3)}
    (project.directory / "go").touch()
    assert sorted([*others, await project.result(slow)]) == ["0", "1"]


async def test_app_run_as_process_1_reaps_orphans_and_keeps_exit_codes(project):
    (project.directory / "enqueues").touch()  # which starts the directory's node, and a thread
    address = f"dir:{project.directory}/jobs"
    variables = ("env", "TIMEBALL_API_KEY=", "TIMEBALL_CA_FILE=", f"TIMEBALL_URLS={address}")
    worker = await project.run("worker tasks", (*variables, *LIKE_PROCESS_1, *AS_SCRIPT))
    await worker.ready()
    async with Client(address) as project.client:
        orphan, code = await project.result(await project.call("orphan"))
    assert code == 3
    async with asyncio.timeout(10):
        while is_in_proc(str(orphan)):  # noqa: ASYNC110 (other processes tell nobody)
            await asyncio.sleep(0.05)
    worker.process.terminate()
    assert await worker.exit_code() == 0


async def test_app_run_as_process_1_can_wait_for_an_earlier_subprocess(project):
    (project.directory / "earlier").touch()
    await project.run("worker tasks", (*LIKE_PROCESS_1, *AS_SCRIPT))
    assert await project.result(await project.call("wait_for_earlier")) == 5


async def test_app_run_as_process_1_keeps_the_threads_of_a_c_library(project):
    (project.directory / "native").touch()
    await project.run("worker tasks", (*LIKE_PROCESS_1, *AS_SCRIPT))
    assert await project.result(await project.call("has_earlier_threads")) is True
