"""Runs the sample application, and collects the digests that reach the cluster's log.

It runs on every release since 0.13.0. `processes.record_digests` runs it as a script.
"""

import asyncio
import sys
from collections.abc import Iterator
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import msgspec

import timeball.client
from compatibility import facts
from compatibility.digests import sample_app, schedules_app
from timeball.client import Worker, messages
from timeball.client.cli.schedule_files import crontab_jobs, crontab_mail
from timeball.client.tasks import declared_job
from timeball.client.tasks.periodic import PeriodicTasks
from timeball.client.tasks.routing import TaskRoute
from timeball.client.testing import VirtualCluster
from timeball.client.values.value_types import encode_message
from timeball.cluster.dev import embedded
from timeball.cluster.state.schema.operations import decode_entry

TASKS = [*sample_app.app.tasks.values(), *schedules_app.TASKS[:-1]]
"""Without the one that runs at once."""
DIGEST_FIELDS = ("fingerprint", "checksum", "digest", "key")


class LogReader:
    """Passes the entries on to the state machine, and keeps the structs within them."""

    def __init__(self):
        self.machine, self.structs = None, []

    def __getattr__(self, name):
        return getattr(self.machine, name)

    def wrap(self, machine):
        self.machine = machine
        return self

    def apply(self, index, entry):
        self.structs += structs_in(decode_entry(entry))
        return self.machine.apply(index, entry)

    def of_type(self, name):
        return [each for each in self.structs if type(each).__name__ == name]


def structs_in(value) -> Iterator[msgspec.Struct]:
    if isinstance(value, msgspec.Struct):
        yield value
        value = msgspec.structs.astuple(value)
    for each in value if isinstance(value, list | tuple) else ():
        yield from structs_in(each)


def request_digests(log: LogReader) -> Iterator[str]:
    for each in log.structs:
        for name in DIGEST_FIELDS:
            if (value := getattr(each, name, None)) and isinstance(value, bytes | str | int):
                yield f"{name} {value.hex() if isinstance(value, bytes) else value}"
        for value in msgspec.structs.astuple(each):
            if isinstance(value, str) and value.startswith("message\n"):
                yield f"receipt of {value}"


def replay_digests(log: LogReader) -> Iterator[str]:
    for write in log.of_type("CheckpointWrite"):
        if write.name.startswith("$enqueued-"):
            for number, result in msgspec.msgpack.decode(write.value):
                yield f"request {number}"
                yield from (f"request {number} {k} {v}" for k, v in result.items() if k[0] == "$")
        elif write.name.startswith("$exact-"):
            yield from (f"exact {k} {v}" for k, v in msgspec.msgpack.decode(write.value).items())
        elif write.call_hash or write.name.startswith("$repeats-"):
            yield f"{write.name} {write.call_hash}"


def error_names() -> list[str]:
    """Return the names under which checkpoints store the public exceptions and their subclasses."""
    # This script also runs on earlier releases. Those from 0.17 to 0.24 have the second module.
    paths = sys.modules.get("timeball.client.runtime.stored_names") or sys.modules.get(
        "timeball.client.compatibility.import_paths"
    )
    module_of = paths.stored_module if paths else attrgetter("__module__")
    exported = (getattr(timeball.client, name) for name in timeball.client.__all__)
    errors = [x for x in exported if isinstance(x, type) and issubclass(x, BaseException)]
    errors += [x for each in errors for x in each.__subclasses__() if x.__name__[0] != "_"]
    return sorted({f"{module_of(each)}:{each.__qualname__}" for each in errors})


def computed_names() -> facts.Interface:
    """Return the digests that the scenarios do not bring into the log."""
    how = SimpleNamespace(name="host", queue="q")
    command = SimpleNamespace(user="root", command="/bin/backup.sh", stdin="")
    # The code also covers the fields of a parameter's class, which releases up to 0.24 left out.
    ship = timeball.client.task(name=sample_app.ship.name)(lambda order: None)
    route = TaskRoute("default", [ship, sample_app.mail])
    return {
        "crontab": [
            crontab_jobs._name(how, command),
            crontab_mail.rule_name("host", "q", {"MAILTO": "ann@example.com"}),
        ],
        "declines": [route.code] if hasattr(route, "code") else [],
        "message type": [encode_message(sample_app.ORDER)[messages.TYPES_KEY].actual_type],
        "errors": error_names(),
    }


def task_fingerprints() -> facts.Interface:
    """A release may improve the schemas, which must change a fingerprint. Leave such parts out."""
    if (module := sys.modules.get("timeball.client.tasks.declarations")) is None:  # before 0.15.0
        return {}
    schema_of = module.schema_of

    def without_extensions(*args):
        return {key: x for key, x in schema_of(*args).items() if not key.startswith("x-")}

    with patch.object(module, "schema_of", without_extensions):
        declared = module.task_declarations(each for each in TASKS if each.name != "ship")
        return {f"task {each.name}": [each.fingerprint] for each in declared}


async def record() -> facts.Interface:
    """Return the digests by what they belong to."""
    log, consensus = LogReader(), embedded.SingleNodeConsensus
    with patch.object(embedded, "SingleNodeConsensus", lambda n, x: consensus(n, log.wrap(x))):
        async with VirtualCluster(patience_s=60) as cluster, Worker(cluster.client(), tasks=TASKS):
            client = cluster.client()
            await cluster.advance(seconds=1)
            found = {f"schedule {x.name}": [x.fingerprint] for x in log.of_type("Declaration")}
            for job in PeriodicTasks(TASKS).request.jobs:
                if hasattr(declared_job, "job_fingerprints"):  # since 0.17.0, it accepts another
                    found[f"schedule {job.name}"] += declared_job.job_fingerprints(
                        job.module, job.job
                    )[1:]
            for scenario in sample_app.SCENARIOS:
                log.structs.clear()
                await scenario(client)
                found[scenario.__name__] = list(request_digests(log))
            await (await sample_app.fulfil.submit(client)).result()
            found["durable task"] = sorted(set(replay_digests(log)))
    return found | task_fingerprints() | computed_names()


if __name__ == "__main__":
    facts.write(Path(sys.argv[1]), asyncio.run(record()))
