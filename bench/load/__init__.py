"""Load benchmarks: lightweight generators, exact accounting, and one driver for all of them."""
