"""The clients' HTTP: one wire format, and sockets for asyncio and for threads.

A transport sends each request once and reports what happened. Only `timeball.client.transport.flow`
decides to send it again, so it always knows whether an attempt may have been applied.
"""
