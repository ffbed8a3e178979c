"""The client's side of an address `dir:PATH` (decision 0055)."""
