"""Nodes that wait out a stall of the host; `sitecustomize.py` says how."""

from pathlib import Path

DIRECTORY = Path(__file__).parent
"""`tests/conftest.py` adds it to PYTHONPATH. A test with an environment of its own must do so."""
