"""Matches long-polling claims with ready executions."""
