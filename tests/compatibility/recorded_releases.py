"""Reads and writes `releases/`, where each release stores what differs from the one before.

A part of a release, such as `stored`, is a JSON object. Its file has the keys that are new or have
changed, and null for those that are gone. A part that has not changed has no file.
"""

from pathlib import Path
from typing import Any

from compatibility import facts

RELEASES = Path(__file__).parent / "releases"


def releases(directory: Path = RELEASES) -> list[Path]:
    """Return the directory of each recorded release, oldest first."""
    return sorted((path for path in directory.iterdir() if path.is_dir()), key=_version)


def read(release: Path, part: str) -> dict[str, Any]:
    """Return a part of a release in full."""
    content: dict[str, Any] = {}
    for each in releases(release.parent):
        path = each / f"{part}.json"
        if _version(each) <= _version(release) and path.exists():
            content |= facts.read(path)
    return {key: value for key, value in content.items() if value is not None}


def write(release: Path, part: str, content: dict[str, Any]) -> None:
    """Store a part of a new release. Raises ValueError if that would change a later one."""
    latest = releases(release.parent)[-1]
    if release != latest:
        raise ValueError(f"{release.name} cannot be recorded after {latest.name}")
    path = release / f"{part}.json"
    path.unlink(missing_ok=True)
    before = read(release, part)
    changes = {key: value for key, value in content.items() if before.get(key) != value}
    changes |= {key: None for key in before if key not in content}
    if changes:
        facts.write(path, changes)


def _version(release: Path) -> list[int]:
    return [int(number) for number in release.name.split(".")]
