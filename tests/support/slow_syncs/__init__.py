"""Real nodes on disks whose syncs can be made slow. They have the real timeouts."""

from pathlib import Path


def launcher(delay_file: Path) -> tuple[str, ...]:
    """Return a cluster's `launcher`. Write seconds into `delay_file` to delay each sync."""
    return ("env", f"PYTHONPATH={Path(__file__).parent}", f"SYNC_DELAY_FILE={delay_file}")
