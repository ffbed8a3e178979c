"""Retry and failover logic without I/O, and the HTTP transports for asyncio and for threads.

A transport sends each request once and reports what happened. Only `flow` decides to send it again,
so it always knows whether an attempt may have been applied.
"""
