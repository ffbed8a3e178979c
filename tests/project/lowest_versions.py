"""Prints pip constraints for `make test-lowest`.

Everything that users install is pinned to the lowest version that pyproject.toml allows, except
for `RAISED`. The test runners keep their versions from constraints.txt, and pip chooses the rest to
fit.
"""

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
RAISED = {
    "cryptography": "45.0.1",
    "opentelemetry-api": "1.28",
    "tzdata": "2026.6",
}
"""The lowest versions that the agent frameworks and the tests accept."""


def lowest(requirement: str) -> str:
    bound = re.match(r"([\w.-]+)[>=]=([\w.]+)", requirement)
    if bound is None:
        raise SystemExit(f"pyproject.toml: write {requirement} with its lower bound first")
    return f"{bound[1]}=={RAISED.get(bound[1], bound[2])}"


def main() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    extras = project["optional-dependencies"]
    del extras["dev"], extras["test"]
    for requirements in (project["dependencies"], *extras.values()):
        print(*map(lowest, requirements), sep="\n")
    pins = (ROOT / "constraints.txt").read_text("utf-8").splitlines()
    print(*(pin for pin in pins if pin.startswith(("pytest", "hypothesis=="))), sep="\n")


if __name__ == "__main__":
    main()
