"""Benchmarks that compare two workloads in alternating runs on one machine."""
