"""Compares a leader's instructions for jobs that have a tenant with those that have a key.

`make cost-of-tenants` runs this. It runs itself under valgrind, like `budget.py` does `measure.py`.
"""

import asyncio
import json
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

import msgspec

from cost import measure
from cost.budget import output_of
from timeball.bench.load.generators import submitter

CUSTOMERS = 1_000
MAX_RATIO = 1.1
LOADS = {"batched": (12_000, 40_000, 400, 500), "single": (2_000, 5_000, 1, 1)}
"""The number of executions, and the arguments of `measure.leader`."""
FIELDS = ("partition_key", "tenant")
UUID_TEMPLATE = b"\xd9\x248f14e45f-ceea-467f-a8cb-3e%010d"
"""A text of 36 characters in MessagePack."""


class CustomerJobs(submitter.Jobs):
    """Puts the number of a limit's key into `field` instead, as the library would send it."""

    field = ""

    def __init__(self, plan) -> None:
        super().__init__(msgspec.structs.replace(plan, limit_keys=CUSTOMERS))
        pack = msgspec.msgpack.encode
        start = self._template[1 : self._template.index(pack("partition_key"))]
        fields = start + pack(self.field) + UUID_TEMPLATE
        if self.field == "tenant":
            self._template = b"\x85" + fields + pack("derived") + pack(["tenant"])
        else:
            self._template = b"\x84" + fields


def costs(counts: Path) -> dict[str, int]:
    submitter.Jobs = CustomerJobs
    found = {}
    for load, (size, *shape) in LOADS.items():
        measure.LOADS[load] = size, measure.leader(*shape)
        for CustomerJobs.field in FIELDS:
            asyncio.run(measure.cost_of(load, measure.WARM_UP, time.process_time_ns))
            meter = partial(measure.instructions_so_far, counts)
            found[f"{load} {CustomerJobs.field}"] = asyncio.run(measure.cost_of(load, 1, meter))
    return found


def main() -> None:
    if len(sys.argv) > 1:
        print(json.dumps(costs(Path(sys.argv[1]))))
        return
    with tempfile.TemporaryDirectory() as directory:
        counts = f"{directory}/counts"
        options = ["--tool=cachegrind", "--cache-sim=no", f"--cachegrind-out-file={counts}"]
        command = [sys.executable, "-P", "-m", "cost.tenants", counts]
        found = json.loads(output_of("valgrind", *options, *command))
    ratios = []
    for load in LOADS:
        keyed, of_tenant = (found[f"{load} {field}"] for field in FIELDS)
        ratios.append(of_tenant / keyed)
        print(f"{load}: {of_tenant:,} with a tenant, {keyed:,} with a key: {ratios[-1]:.3f} times")
    if max(ratios) > MAX_RATIO:
        sys.exit(f"A job with a tenant costs more than {MAX_RATIO} times one with a partition key.")


if __name__ == "__main__":
    main()
