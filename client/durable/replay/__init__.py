"""Decides when a run waits or suspends, and keeps a replay on the path of the first run."""
