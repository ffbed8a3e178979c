"""Each test writes the tasks module."""
