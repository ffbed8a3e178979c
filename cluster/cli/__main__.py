"""`python -m timeball.cluster.cli`: the server commands, without the client commands."""

import runpy

if __name__ == "__main__":
    runpy.run_module("timeball.cluster.cli.server", run_name="__main__")
