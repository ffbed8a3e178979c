"""Prometheus metrics, and monitors of event loop lag and clock steps."""
