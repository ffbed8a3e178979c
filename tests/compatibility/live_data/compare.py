"""Runs generated durable tasks on two releases and on this checkout, in virtual time.

    compare.py [TASKS [FIRST_SEED]]    500 tasks by default; it needs the git history
    compare.py show SEED               prints one task

It fails unless each task that 0.21.0 finishes has the same effects here, and no answer goes to
another item that it did not go to there. The rules of a replay are frozen (decision 0056), so the
tasks that only 0.20.0 finishes are counted, and are no failure.
"""

import importlib.util
import json
import logging
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from compatibility.digests.processes import extract, python
from compatibility.live_data import world
from compatibility.live_data.programs import source_of
from timeball.client.testing import RecordingCluster

OLDER, FROZEN, THIS = "0.20.0", "0.21.0", "this checkout"
MAX_DAYS = 40
RULES = {
    "now follows the enqueue": "a receive follows the enqueue of a later one",
    "another action on an earlier timeout": "a loop goes on with another item after a timeout",
    "but now follows": "the step before a receive is replaced",
    "now leads to": "a new effect comes between two receives of one name",
    "a new item would get": "a checkpointed call has another id",
    "its name repeats": "a name repeats with other arguments",
}
"""By a part of the refusal's text."""


def outcome_of(seed, directory):
    """Run a task until it ends, and return its state, its effects and its last error."""
    path = directory / f"generated_{seed}.py"
    path.write_text(source_of(seed), "utf-8")
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    sys.modules[path.stem] = module
    spec.loader.exec_module(module)
    world.NOW = live = world.World(seed)
    with RecordingCluster(raise_errors=False) as cluster:
        job = module.main.enqueue()
        cluster.advance(hours=12.5)
        while (state := job.state()) not in ("succeeded", "dead") and live.day < MAX_DAYS:
            if (message := live.next_day()) and _waits_for(cluster, job, message[0]):
                job.send_message(*message)
            cluster.advance(days=1)
        error = repr(cluster.errors[-1]) if cluster.errors else ""
    del sys.modules[path.stem]
    return {"state": state, "effects": live.effects, "error": error}


def _waits_for(cluster, job, name):
    stored = cluster.client().checkpoints(job.id)
    return any(each.status == "pending" and each.message == name for each in stored)


def misdirected(outcome):
    """Return the payments that rest on the answer for another item."""
    return [each for each in outcome["effects"] if each[0] == "pay" and each[1] != each[2]]


def _has_finished(outcome):
    return outcome["state"] == "succeeded"


def _outcomes_in(release, seeds):
    with tempfile.TemporaryDirectory() as directory:
        code = None if release == THIS else extract(release, Path(directory))
        arguments = "run", str(seeds.start), str(seeds.stop)
        command = [*python(code), "-m", "compatibility.live_data.compare", *arguments]
        return dict(zip(seeds, json.loads(subprocess.check_output(command)), strict=True))


def compare(seeds):
    """Print the counts, and return the failures."""
    outcomes = {release: _outcomes_in(release, seeds) for release in (OLDER, FROZEN, THIS)}
    for release, by_seed in outcomes.items():
        finished = sum(map(_has_finished, by_seed.values()))
        wrong = sum(bool(misdirected(each)) for each in by_seed.values())
        print(
            f"{release}: {finished} of {len(seeds)} finish; {wrong} give an answer to another item"
        )
    failures, by_rule, wrong_by_rule = [], Counter(), Counter()
    for seed in seeds:
        older, frozen, this = (by_seed[seed] for by_seed in outcomes.values())
        if _has_finished(frozen) and not (
            _has_finished(this) and this["effects"] == frozen["effects"]
        ):
            failures.append(f"seed {seed}: {FROZEN} has {frozen}, but {THIS} has {this}")
        if new := [each for each in misdirected(this) if each not in misdirected(frozen)]:
            failures.append(f"seed {seed}: an answer newly goes to another item: {new}")
        if this["error"] and not this["error"].startswith("CheckpointMismatch"):
            failures.append(f"seed {seed}: {this['error']}")
        if _has_finished(older) and not _has_finished(this):
            rule = next((RULES[x] for x in RULES if x in this["error"]), this["error"] or "no end")
            by_rule[rule] += 1
            wrong_by_rule[rule] += bool(misdirected(older))
    print(f"Only {OLDER} finishes {by_rule.total()} (in brackets: with an answer to another item):")
    for rule, count in by_rule.most_common():
        print(f"{count:5} ({wrong_by_rule[rule]})  {rule}")
    return failures


def main(*arguments):
    match arguments:
        case ["run", start, stop]:
            logging.disable()
            with tempfile.TemporaryDirectory() as directory:
                seeds = range(int(start), int(stop))
                print(json.dumps([outcome_of(seed, Path(directory)) for seed in seeds]))
        case ["show", seed]:
            print(source_of(int(seed)))
        case [*numbers] if len(numbers) <= 2 and all(map(str.isdecimal, numbers)):
            count = int(numbers[0]) if numbers else 500
            first = int(numbers[1]) if numbers[1:] else 0
            sys.exit("\n".join(compare(range(first, first + count))) or None)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main(*sys.argv[1:])
