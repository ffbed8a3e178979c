"""The files in configs/ pass their platforms' validators, and agree with each other."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from cloudcoil.models.keda import v1alpha1 as keda

from support.deployment.files import (
    CONFIGS,
    ROOT,
    instructions,
    manifests,
    shell_blocks,
    unit_settings,
)
from timeball.cluster.server.exit_codes import EXIT_HALTED, EXIT_REMOVED

BIN = Path(sys.executable).parent


def test_the_dockerfile_passes_hadolint():
    subprocess.run([BIN / "hadolint", CONFIGS / "Dockerfile"], check=True)
    assert int(instructions("USER")[-1].partition(":")[0]) > 0
    assert "TIMEBALL_COMPILE=1" in instructions("ENV")[0]
    assert '".[server,store]"' in instructions("RUN")[0]


def test_the_builder_gets_every_file_that_the_dockerfile_copies():
    copies = [copy.split() for copy in instructions("COPY") if not copy.startswith("--from")]
    sent = re.findall(r"(?m)^!(.*)", (ROOT / ".dockerignore").read_text())
    assert sorted(source for *sources, _ in copies for source in sources) == sorted(sent)


def test_the_manifests_match_the_kubernetes_schemas():
    validate = [BIN / "kubernetes-validate", "--strict", CONFIGS / "kubernetes.yaml"]
    output = subprocess.check_output(validate, text=True)
    assert output.count(" passed for ") == len(manifests())


@pytest.mark.parametrize("file", ["kubernetes-backup.yaml", "kubernetes-restore.yaml"])
def test_the_jobs_for_backups_match_the_kubernetes_schemas(file):
    validate = [BIN / "kubernetes-validate", "--strict", CONFIGS / file]
    assert subprocess.check_output(validate, text=True).count(" passed for ") == 1


def test_the_autoscaler_matches_the_schemas_of_keda_and_names_the_workers():
    objects = manifests("keda.yaml")
    for (kind, _), document in objects.items():
        getattr(keda, kind).model_validate(document, strict=True, extra="forbid")
    scaled = objects["ScaledObject", "timeball-worker"]
    spec = scaled["spec"]
    assert spec["minReplicaCount"] == 0
    assert ("Deployment", spec["scaleTargetRef"]["name"]) in manifests()
    assert ("TriggerAuthentication", spec["triggers"][0]["authenticationRef"]["name"]) in objects
    with pytest.raises(ValueError, match="minReplicas"):
        keda.ScaledObject.model_validate(
            scaled | {"spec": spec | {"minReplicas": 0}}, extra="forbid"
        )


def test_the_manifests_let_a_new_cluster_form_and_keep_its_quorum():
    objects = manifests()
    nodes = objects["StatefulSet", "timeball"]["spec"]
    headless = objects["Service", nodes["serviceName"]]["spec"]
    budget = objects["PodDisruptionBudget", "timeball"]["spec"]
    assert nodes["podManagementPolicy"] == "Parallel"
    assert (headless["clusterIP"], headless["publishNotReadyAddresses"]) == ("None", True)
    assert nodes["replicas"] - budget["maxUnavailable"] > nodes["replicas"] / 2
    for selector in (
        nodes["selector"]["matchLabels"],
        budget["selector"]["matchLabels"],
        headless["selector"],
        objects["Service", "timeball"]["spec"]["selector"],
    ):
        assert selector == nodes["template"]["metadata"]["labels"]


def test_systemd_waits_for_the_node_and_restarts_it_unless_it_halted():
    unit = unit_settings()
    assert (unit["Type"], unit["TimeoutStartSec"]) == ("notify", "infinity")
    assert (unit["Restart"], unit["StartLimitIntervalSec"]) == ("on-failure", "0")
    assert unit["RestartPreventExitStatus"] == f"{EXIT_HALTED} {EXIT_REMOVED}"
    assert unit["RestartForceExitStatus"] == "SIGHUP", "on-failure takes it for a clean exit"


def test_guide_starts_a_backup_without_waiting_for_the_retry_of_a_failed_one():
    unit = unit_settings("timeball-backup.service")
    assert (unit["Restart"], unit["StartLimitIntervalSec"]) == ("on-failure", "0")
    commands = "".join(shell_blocks("backup.md", "Back up every night"))
    assert re.findall(r"systemctl (\w+) timeball-backup.service", commands) == ["restart"]


def test_every_command_block_of_the_runbook_is_valid_bash():
    runbook = (ROOT / "docs/guides/runbook.md").read_text("utf-8")
    blocks = re.findall(r"(?ms)^```sh\n(.*?)^```$", runbook)
    assert blocks
    for block in blocks:
        subprocess.run(["bash", "-n"], input=block, text=True, check=True)


def test_workers_stop_before_the_nodes():
    services = yaml.safe_load((CONFIGS / "compose.yaml").read_text())["services"]
    nodes = [x for x in services if "TIMEBALL_NODE" in services[x].get("environment", ())]
    assert services["timeball-workers"]["depends_on"] == nodes
    assert "\nBefore=timeball-worker.service\n" in (CONFIGS / "timeball@.service").read_text()
