"""Runs the README's section on the cluster with a shell, curl and jq."""

import re
import signal
import subprocess
from contextlib import closing

from support.building import ROOT
from support.directories import Product, until
from support.tasks.worker_programs import free_dev_port


def test_a_stale_token_is_refused_and_the_latest_completes_the_job(tmp_path):
    section = (ROOT / "README.md").read_text("utf-8").partition("\n## The cluster\n")[2]
    command = re.search(r"`timeball (.+?)` starts", section)[1]
    script = re.search(r"```sh\n(.*?)```", section, re.DOTALL)[1]
    port = free_dev_port()
    with closing(Product(tmp_path)) as product:
        product.variables["TIMEBALL_URLS"] = ""
        dev = product.start("-m", "timeball.client.cli", *command.split(), "--base-port", port)
        until(lambda: "Ctrl-C" in dev.output() or dev.poll() is not None)
        assert dev.poll() is None, dev.output()
        shell = ["sh", "-ec", script.replace(":7001", f":{port}")]
        printed = subprocess.check_output(shell, text=True, timeout=60)
        dev.send_signal(signal.SIGINT)
        product.finish(dev)
    assert printed.split() == re.findall(r"# ([^\s:]+)", script)[-2:] == ["409", '"accepted"']
