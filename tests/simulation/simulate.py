"""Runs the simulator: `python tests/simulation/simulate.py --help`, or `make simulate`."""

import sys

from support.sim import interpreted as sim_interpreted

if "--unsafe" in sys.argv:  # only interpreted code can be patched
    sim_interpreted.install()

from support.sim.command import main

if __name__ == "__main__":
    sys.exit(main())
