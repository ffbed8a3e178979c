"""A worker process keeps what it has loaded out of the garbage collector's way, until it exits."""

import pytest

PROGRAM = """
import asyncio, gc, os, signal
from timeball import App
from timeball.client import Client, Worker

app = App("shop")

class Export:
    def __init__(self):
        self.cycle = self

    def __del__(self):
        os.write(1, b"closed\\n")

loaded = Export()

@app.task
def look() -> None:
    print("visited", any(each is loaded for each in gc.get_objects()), flush=True)
    os.kill(os.getpid(), signal.SIGTERM)

async def work():
    async with Client() as client:
        await Worker(client, tasks=app).run()

if __name__ == "__main__":
    look.enqueue()
    {start}
    del loaded
    gc.collect()
    print("ended", flush=True)
"""


@pytest.mark.parametrize("start", ["app.run()", "asyncio.run(work())"])
def test_collections_skip_what_a_worker_has_loaded_only_while_it_works(product, start):
    product.write("tasks.py", PROGRAM.format(start=start))
    output = product.finish(product.start("tasks.py"))
    assert "visited False" in output
    assert output.endswith("closed\nended\n")
