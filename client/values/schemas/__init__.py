"""Describes annotations in JSON Schema, so that a node reads a value as the worker will."""
