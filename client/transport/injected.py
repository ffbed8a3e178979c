"""Marks an exception that was raised into a blocking call, as by a signal handler or by gevent.

It may have any class, also that of a network error or of a response. But it says nothing about the
request: it ends the call of its own thread, and no other call that shares the request.
"""

_MARK = "_timeball_injected"


def mark_injected(error: Exception) -> None:
    """Record that neither the network nor the cluster has caused this error of the call."""
    vars(error)[_MARK] = True


def raise_if_injected(error: Exception) -> None:
    """Call this before treating an error as the outcome of a request."""
    if _MARK in vars(error):
        raise error
