"""Real nodes that are crowded at a few jobs a second. They have the real timeouts."""

from pathlib import Path

LAUNCHER = ("env", f"PYTHONPATH={Path(__file__).parent}")
