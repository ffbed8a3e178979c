"""The line protocol between the driver and its load generators, over standard streams.

The driver sends ``go START_MS`` and ``stop``. A generator sends ``ready``, ``progress COUNT``,
``sent`` (a submitter's last create has a response) and ``done`` (its record is written). A
generator exits at end of input, so none outlives the driver, however the driver ends.
"""

import asyncio
import gc
import pickle
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import msgspec

from timeball._system import loops
from timeball.bench.load.plan import Plan
from timeball.bench.load.records import Record

PROGRESS_S = 0.1

Generate = Callable[[Plan, int, "Control"], Coroutine[Any, Any, None]]


class DriverGone(Exception):
    """The driver exited without sending a stop command."""


class Control:
    """A generator's end of the control channel."""

    def __init__(self, reader: asyncio.StreamReader, record_path: Path) -> None:
        self._reader = reader
        self._record_path = record_path

    async def ready(self) -> int:
        """Signal readiness, and return the start time in epoch milliseconds."""
        print("ready", flush=True)
        words = await self._read_words()
        assert words[0] == "go", words
        return int(words[1])

    async def stopped(self, count: Callable[[], int]) -> None:
        """Report the count periodically until the driver says stop; raises DriverGone."""
        reading = asyncio.create_task(self._read_words())
        try:
            while not reading.done():
                print(f"progress {count()}", flush=True)
                await asyncio.wait([reading], timeout=PROGRESS_S)
        finally:
            reading.cancel()
        assert reading.result() == ["stop"]

    def sent(self, count: int) -> None:
        """Report that everything is submitted; `stopped` comes next."""
        # The final count goes first: on "sent", the driver compares it with the completions.
        print(f"progress {count}", flush=True)
        print("sent", flush=True)

    def done(self, record: Record) -> None:
        """Write the record, and signal that."""
        # The driver reads the file as soon as it sees "done".
        self._record_path.write_bytes(pickle.dumps(record))
        print("done", flush=True)

    async def _read_words(self) -> list[str]:
        line = await self._reader.readline()
        if not line:
            raise DriverGone
        return line.decode().split()


def serve(generate: Generate) -> None:
    """Run as a generator process, given its plan, its number and its record's file."""
    plan = msgspec.json.decode(sys.argv[1], type=Plan)
    if plan.client == "library":  # like a user's program: asyncio's loop, garbage collection on
        asyncio.run(_main(generate, plan))
    else:
        # A garbage collection pause in the generator would be measured as cluster lag. It creates
        # no reference cycles, and the process is short-lived.
        gc.disable()
        loops.run(_main(generate, plan))


async def _main(generate: Generate, plan: Plan) -> None:
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    control = Control(reader, Path(sys.argv[3]))
    await until_broken(generate(plan, int(sys.argv[2]), control))


async def until_broken(generating: Coroutine[Any, Any, None]) -> None:
    """Run the generator. An exception in a loop callback ends it instead of being logged."""
    broken: list[BaseException] = []
    main = asyncio.current_task()
    assert main is not None

    def end(_loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        broken.append(context.get("exception") or RuntimeError(context["message"]))
        main.cancel()

    # The raw generators run in callbacks, whose errors the event loop would otherwise only log.
    asyncio.get_running_loop().set_exception_handler(end)
    try:
        await generating
    except asyncio.CancelledError:
        if broken:
            raise broken[0] from None
        raise
