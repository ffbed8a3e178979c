"""`App.run` in real programs."""

import signal

import pytest

from support.directories import until

TASKS = """
import asyncio, os, sys, threading, time
from datetime import timedelta
from timeball import App, Retry, on_shutdown

app = App("shop", retry=Retry(max_attempts=1))

@on_shutdown
def close_pool(): print("closed", flush=True)

@app.task
def say(text: str) -> None:
    sys.stdout.write(f"said {text}\\n")

@app.task
def slow() -> None:
    open("began", "w").close()
    while not os.path.exists("go"):
        time.sleep(0.02)
    print("finished")
"""


def start(product, main):
    product.write("tasks.py", f"{TASKS}\n{main}")
    return product.start("-W", "error", "tasks.py")


def test_run_does_the_due_job_and_then_says_that_it_waits(product):
    program = start(product, "say.enqueue('ann'); app.run(); print('returned')")
    until(lambda: "waiting for jobs and schedules" in program.output())
    program.send_signal(signal.SIGINT)
    output = product.finish(program)
    assert output.index("said ann") < output.index("waiting for jobs")
    assert output.endswith("closed\nreturned\n")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_run_drains_after_a_signal(product, number):
    program = start(product, "slow.enqueue(); app.run()")
    until((product.root / "began").exists)
    program.send_signal(number)
    until(lambda: "stopping when the running jobs end" in program.output())
    product.write("go", "")
    assert product.finish(program).endswith("finished\nclosed\n")


@pytest.mark.parametrize(
    "call",
    [
        "run()",
        "thread = threading.Thread(target=run); thread.start(); thread.join()",
        "async def cell(): run()\nasyncio.run(cell())",
    ],
    ids=["main thread", "other thread", "running event loop"],
)
def test_until_empty_runs_what_is_due_and_returns(product, call):
    main = f"""
for number in range(40):
    say.enqueue(str(number))
say.with_options(delay=timedelta(hours=1)).enqueue("later")
def run(): app.run(until_empty=True)
{call}
"""
    output = product.finish(start(product, main))
    assert (output.count("said "), output.count("closed")) == (40, 1)


def test_command_can_import_a_module_that_calls_run(product):
    product.write("tasks.py", f"{TASKS}\napp.run()")
    assert product.timeball("worker", "tasks", "--until-empty").count("closed") == 1
