"""Benchmarks of the archive: its cost to a cluster, its growth, and its searches."""
