"""Reads the shipped deployment files, and the commands in the guides that use them."""

import json
import re
import shlex
import subprocess
from pathlib import Path

import yaml

from support.deployment.machines import SYSTEM_PATH
from support.programs import program

ROOT = Path(__file__).resolve().parents[3]
CONFIGS = ROOT / "configs"


def shell_blocks(guide: str, heading: str) -> list[str]:
    return code_blocks(guide, heading, "sh")


def code_blocks(guide: str, heading: str, language: str) -> list[str]:
    """Return the code in one section of a guide."""
    text = (ROOT / "docs/guides" / guide).read_text("utf-8")
    section = text.split(f"\n## {heading}\n")[1].partition("\n## ")[0]
    return re.findall(rf"^```{language}\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)


def instructions(name: str) -> list[str]:
    """Return the arguments of each instruction of that name in the Dockerfile."""
    text = (CONFIGS / "Dockerfile").read_text("utf-8").replace("\\\n", " ")
    return re.findall(rf"^{name} (.+)$", text, re.MULTILINE)


def image_command(arguments: list[str] | None) -> list[str]:
    """Return what the image runs for these arguments, or by default."""
    (entry_point,), (default,) = instructions("ENTRYPOINT"), instructions("CMD")
    return json.loads(entry_point) + (arguments or json.loads(default))


def image_environment() -> dict[str, str]:
    pairs = shlex.split(instructions("ENV")[-1].replace("$PATH", SYSTEM_PATH))
    return dict(pair.split("=", 1) for pair in pairs)


def compose_services(directory: Path) -> dict[str, dict]:
    """Return the services as Docker Compose resolves them in a project directory."""
    command = [program("docker-compose"), "--file", CONFIGS / "compose.yaml", "--profile=*"]
    command += ["--project-directory", directory, "config", "--format=json"]
    return json.loads(subprocess.check_output(command))["services"]


def manifests(file: str = "kubernetes.yaml") -> dict[tuple[str, str], dict]:
    """Return the Kubernetes objects by kind and name."""
    documents = yaml.safe_load_all((CONFIGS / file).read_text("utf-8"))
    return {(each["kind"], each["metadata"]["name"]): each for each in documents}


def unit_settings(file: str = "timeball@.service") -> dict[str, str]:
    text = (CONFIGS / file).read_text("utf-8")
    return dict(re.findall(r"^(\w+)=(.*)$", text, re.MULTILINE))
