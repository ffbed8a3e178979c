"""The node behind an address `dir:PATH`, which its clients start (decision 0055)."""
