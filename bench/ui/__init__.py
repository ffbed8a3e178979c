"""Drives the web UI in a browser: its benchmarks, and the README's screenshot."""
