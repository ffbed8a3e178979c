"""Starts a node that waits out a stall of the host: `LocalCluster.launcher = LAUNCHER`.

With the real timeouts, a stall of one second deposes the leader and one of half a second counts as
overload, so any request may get a 503. A leader that is killed is still replaced at once.
"""

import functools
import gc
import runpy
import sys

LAUNCHER = (sys.executable, "-P", __file__)

if __name__ == "__main__":
    gc.disable()  # during the imports, as the node's own entry point does
    from timeball.cluster import group

    group.RaftSettings = functools.partial(
        group.RaftSettings, election_min_s=1.5, election_max_s=2.0, leader_fallback_s=10.0
    )
    group.CommitSettings = functools.partial(group.CommitSettings, max_wait_s=4.0)
    sys.argv = sys.argv[sys.argv.index("-m") + 1 :]
    runpy.run_module(sys.argv[0], run_name="__main__")
