"""The commands of the guides to schedules run in order, as written."""

import os
import re
import subprocess
import sys
from pathlib import Path

from support.api_keys import ADMIN, APP
from support.building import ROOT

PAGES = ("docs/guides/schedules.md", "docs/guides/deploy-schedules.md")
GUIDES = "".join((ROOT / page).read_text("utf-8") for page in PAGES)


def blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```$", GUIDES, re.MULTILINE | re.DOTALL)


def test_commands_of_the_schedules_guide_run(shared_cluster, tmp_path):
    [schedule_file] = blocks("toml")
    (tmp_path / "schedules.toml").write_text(schedule_file)
    variables = {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        **ADMIN.variables(shared_cluster.urls),
    }
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", "".join(blocks("sh"))],
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "never show 02:30" in done.stdout
    assert "backfilled" in done.stdout
    assert "2 created" in done.stdout

    with APP.sync_client(shared_cluster.urls) as client:  # the cluster is shared
        for name in ("backup", "nightly-report", "etl"):
            client.cancel(client.job_by_name(name, consistency="strong").job_id)
