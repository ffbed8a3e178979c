"""What is written to the log: operations, results, limits and feature levels.

Most of these modules do without `from __future__ import annotations`: msgspec would compile the
annotation of each field whenever a node starts.
"""
