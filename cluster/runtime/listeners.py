"""Closes listening sockets without leaking a connection that has just been accepted."""

import asyncio
from collections.abc import Sequence


async def close_listeners(listeners: Sequence[asyncio.AbstractServer]) -> None:
    """Stop accepting. When this returns, each accepted connection has been given to its protocol.

    asyncio's own loop makes the transport one iteration after the accept, and leaks the socket if
    the listener has been closed in between. A task that a timer wakes runs after those transports
    are made, and before the next accept.
    """
    if listeners:
        woken = asyncio.Event()
        asyncio.get_running_loop().call_later(0, woken.set)
        try:
            await woken.wait()
        finally:
            for listener in listeners:
                listener.close()
        await asyncio.sleep(0)
