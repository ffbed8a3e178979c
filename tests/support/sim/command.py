"""The simulator's command line (`simulate.py`): runs seeds, replays one, or shrinks one.

A failing seed is printed with how to replay it, and its trace and plan are written to files.
"""

import argparse
import gc
import multiprocessing
import os
import time
from collections import Counter, defaultdict
from pathlib import Path

import msgspec

from support.sim.faults import KINDS, Fault
from support.sim.limits import DEFAULTS
from support.sim.plans import EARLY_PAUSES, FEATURES, Plan, liveness_plan, plan
from support.sim.run import Outcome, simulate
from support.sim.shrink import shrink
from support.sim.unsafe import UNSAFE, unsafe

PROGRESS_S = 5.0


def main(arguments: list[str] | None = None) -> int:
    """Return the exit code: 1 if any seed violated a rule."""
    asked = _parser().parse_args(arguments)
    if asked.plan is not None:
        chosen = [msgspec.json.decode(asked.plan.read_bytes(), type=Plan)]
    else:
        seeds = range(asked.first, asked.first + asked.seeds)
        limits = DEFAULTS if asked.default_limits else None
        if asked.seed is not None:
            seeds = [asked.seed]
        if asked.liveness:
            chosen = [liveness_plan(seed, asked.only) for seed in seeds]
        else:
            chosen = [plan(seed, asked.only, asked.features, limits) for seed in seeds]
    if asked.force_packing:
        chosen = [msgspec.structs.replace(one, packs=True) for one in chosen]
    failed = _run_all(chosen, asked)
    if asked.shrink and failed:
        _shorten(failed[0], asked)
    print(f"seeds: {len(chosen)} violations: {len(failed)}")
    return 1 if failed else 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="simulate.py", description=__doc__)
    parser.add_argument("--seeds", type=int, default=50, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=0, help="the first of them")
    parser.add_argument("--seed", type=int, help="replay this seed alone, and keep its trace")
    parser.add_argument("--plan", type=Path, help="replay a plan that was written before")
    parser.add_argument("--shrink", action="store_true", help="leave out faults while it fails")
    parser.add_argument(
        "--only", nargs="+", default=(), choices=sorted(KINDS), help="these kinds of faults"
    )
    workload = parser.add_mutually_exclusive_group()
    workload.add_argument("--liveness", action="store_true", help="run jobs under lasting faults")
    workload.add_argument(
        "--features", nargs="+", default=(), choices=[*FEATURES, EARLY_PAUSES], help="only these"
    )
    parser.add_argument("--default-limits", action="store_true", help="draw no limits")
    parser.add_argument("--force-packing", action="store_true", help="let every seed pack")
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("--traces", type=Path, default=Path("build/simulation"))
    parser.add_argument("--unsafe", choices=sorted(UNSAFE), help="inject a bug that has been fixed")
    parser.add_argument(
        "--until", nargs="+", default=(), metavar="RULE", help="end when one of these is broken"
    )
    return parser


def _run_all(chosen: list[Plan], asked: argparse.Namespace) -> list[Plan]:
    """Run the plans, and return those that violated a rule."""
    failed: list[Plan] = []
    began = time.monotonic()
    tell_at = began + PROGRESS_S
    work = [(one, asked.unsafe) for one in chosen]
    jobs = min(asked.jobs, len(chosen))
    alone = len(chosen) == 1
    checked: dict[str, Counter[str]] = defaultdict(Counter)
    with multiprocessing.get_context("fork").Pool(jobs, _settle) as pool:
        for number, outcome in enumerate(pool.imap_unordered(_one, work), 1):
            checked["workflows"].update(outcome.workflows)
            checked["history"].update(outcome.history)
            checked["durable"].update(outcome.durable)
            checked["real workers"].update(outcome.tasks)
            checked["mixed jobs"].update(outcome.mixed)
            checked["operations"].update(outcome.operations)
            checked["named limits"].update(outcome.named_limits)
            checked["members"].update(outcome.members, seeds=bool(outcome.members))
            if outcome.violations:
                failed.append(outcome.plan)
                _tell(outcome, asked)
            if _rules(outcome) & {*asked.until}:
                print(f"broken: {' '.join(sorted(_rules(outcome)))}", flush=True)
                break
            if alone:
                _keep(outcome, asked)
                print(f"seed {outcome.plan.seed}: trace {outcome.trace_hash}")
            elif time.monotonic() >= tell_at or number == len(chosen):
                tell_at = time.monotonic() + PROGRESS_S
                rate = number / (time.monotonic() - began)
                print(f"{number} of {len(chosen)} seeds, {rate:.1f} a second", flush=True)
    for subject, counts in checked.items():
        if counts:
            print(f"{subject}:", ", ".join(f"{n} {what}" for what, n in sorted(counts.items())))
    return sorted(failed, key=lambda one: one.seed)


def _settle() -> None:
    gc.collect()
    gc.freeze()


def _one(work: tuple[Plan, str | None]) -> Outcome:
    chosen, switched = work
    with unsafe(switched):
        return simulate(chosen)


def _keep(outcome: Outcome, asked: argparse.Namespace) -> tuple[Path, Path]:
    """Write the trace and the plan of a run."""
    asked.traces.mkdir(parents=True, exist_ok=True)
    name = f"seed-{outcome.plan.seed}" + (f"-{asked.unsafe}" if asked.unsafe else "")
    trace, kept = asked.traces / f"{name}.trace", asked.traces / f"{name}.plan.json"
    trace.write_text(outcome.trace)
    kept.write_bytes(msgspec.json.format(msgspec.json.encode(outcome.plan)))
    return trace, kept


def _tell(outcome: Outcome, asked: argparse.Namespace) -> None:
    trace, kept = _keep(outcome, asked)
    switched = f" --unsafe {asked.unsafe}" if asked.unsafe else ""
    only = f" --only {' '.join(asked.only)}" if asked.only else ""
    only += f" --features {' '.join(asked.features)}" if asked.features else ""
    only += " --default-limits" if asked.default_limits else ""
    only += " --force-packing" if asked.force_packing else ""
    only += " --liveness" if asked.liveness else ""
    print(f"seed {outcome.plan.seed} broke something:")
    for violation in outcome.violations[:10]:
        print(f"    {violation}")
    print(f"  trace: {trace}\n  plan: {kept}")
    print(
        f"  replay: python tests/simulation/simulate.py --seed {outcome.plan.seed}{only}{switched}"
    )
    print(
        f"  shorten: python tests/simulation/simulate.py --plan {kept} --shrink{switched}",
        flush=True,
    )


def _shorten(failed: Plan, asked: argparse.Namespace) -> None:
    """Remove faults as long as the run still violates the same rule."""
    rules = _rules(_one((failed, asked.unsafe)))

    def fails(faults: list[Fault]) -> bool:
        outcome = _one((msgspec.structs.replace(failed, faults=faults), asked.unsafe))
        return bool(_rules(outcome) & rules)

    faults = shrink(failed.faults, fails)
    outcome = _one((msgspec.structs.replace(failed, faults=faults), asked.unsafe))
    trace, kept = _keep(outcome, asked)
    print(f"shortened from {len(failed.faults)} faults to {len(faults)}: {kept}, {trace}")
    for fault in faults:
        print(f"    {fault}")
    for violation in outcome.violations[:5]:
        print(f"  {violation}")


def _rules(outcome: Outcome) -> set[str]:
    return {violation.partition(":")[0] for violation in outcome.violations}
