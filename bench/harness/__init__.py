"""What the demo and the benchmarks share: worker processes, a recording client, machine probes."""
