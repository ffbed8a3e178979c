"""Runs a generated durable task that reads live data, in virtual time."""

import importlib.util
import sys

from compatibility.live_data import world
from compatibility.live_data.programs import source_of
from timeball.client.testing import RecordingCluster

MAX_DAYS = 40


def outcome_of(seed, directory):
    """Run a task until it ends or is parked, and return its state and its effects."""
    path = directory / f"generated_{seed}.py"
    path.write_text(source_of(seed), "utf-8")
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    sys.modules[path.stem] = module
    spec.loader.exec_module(module)
    world.NOW = live = world.World(seed)
    with RecordingCluster(raise_errors=False, check_replays=False) as cluster:
        job = module.main.enqueue()
        cluster.advance(hours=12.5)
        while (state := _state_of(cluster, job)) not in (
            "finished",
            "parked",
            "dead",
        ) and live.day < MAX_DAYS:
            if (message := live.next_day()) and _waits_for(cluster, job, message[0]):
                job.send_message(*message)
            cluster.advance(days=1)
    del sys.modules[path.stem]
    return {"state": state, "effects": live.effects}


def _state_of(cluster, job):
    view = cluster.client().execution(job.id)
    return "parked" if view.parked else view.state.replace("succeeded", "finished")


def _waits_for(cluster, job, name):
    stored = cluster.client().checkpoints(job.id)
    return any(each.status == "pending" and each.message == name for each in stored)
