"""Data that a node derives from its state: how its failures are contained, and recent events."""
