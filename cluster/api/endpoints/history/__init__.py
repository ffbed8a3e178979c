"""Endpoints that search executions, group dead letters and report statistics."""
