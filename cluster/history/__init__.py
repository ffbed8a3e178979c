"""Finds, searches and replays executions, whether they are in memory or in the archive."""
