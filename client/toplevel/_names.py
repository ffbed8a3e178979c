"""Looks up host names, for both clients and for the nodes. One cache serves the whole process.

Each lookup runs in a thread of its own. So it needs no pool that other work could fill, a caller
can stop waiting for it, and its answer still serves the next caller.

    addresses of the name   a new connection
    none yet                waits for the lookup, until its deadline
    fresh                   uses them
    old, or just failed     starts a lookup, and uses the old ones unless the answer comes quickly

Old addresses outlast every lookup that fails, even if it calls the name unknown. glibc says that
of every name during an outage, if a source such as `myhostname` follows `dns` in nsswitch.conf.
"""

import asyncio
import copy
import ipaddress
import logging
import math
import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any, NamedTuple

log = logging.getLogger("timeball.names")

FRESH_S = 10.0
QUICK_S = 0.3
"""How long a lookup may delay a connection that has old addresses to use instead."""
WARN_S = 1.0

AddressInfo = tuple[Any, Any, int, str, Any]
"""One result of `getaddrinfo`."""


class SlowLookup(OSError):
    """The caller's time was up before the first answer for a name."""


async def resolve(host: str, port: int, limit_s: float) -> list[AddressInfo]:
    """Return a host's addresses within `limit_s`. Raises OSError."""
    name = _name(host, port)
    if (lookup := name.refresh()) is not None:
        # Virtual time stands still during `run_in_executor`, but not for any other future.
        ended = asyncio.get_running_loop().run_in_executor(_Started(lookup.ended), lambda: None)
        try:
            await asyncio.wait([ended], timeout=name.patience_s(lookup, limit_s))
        finally:
            ended.cancel()
    return name.addresses()


def resolve_blocking(
    host: str, port: int, limit_s: float, wait: Callable[[Future[None], float], None]
) -> list[AddressInfo]:
    """Like `resolve`. `wait` blocks until a future is done, or for at most some seconds."""
    name = _name(host, port)
    if (lookup := name.refresh()) is not None:
        wait(lookup.ended, name.patience_s(lookup, limit_s))
    return name.addresses()


def prefetch(host: str, port: int) -> None:
    """Start a name's first lookup, so that a later failover does not have to wait for it."""
    name = _name(host, port)
    if name.answer is None and not _is_address(host):
        name.refresh()


def expire(host: str, port: int) -> None:
    """Look a name up again for its next connection, because its machine may have been replaced."""
    _name(host, port).fresh_until_s = -math.inf


def numeric_host(info: AddressInfo) -> str:
    """Return an address as text, with the zone that a link-local IPv6 address needs."""
    address = info[4]
    if info[0] == socket.AF_INET6 and address[3]:
        return f"{address[0]}%{address[3]}"
    return str(address[0])


class _Lookup(NamedTuple):
    ended: Future[None]
    began_s: float
    pid: int
    """A forked child does not have the thread of its parent's lookup."""


class _Name:
    """What is known of one name.

    It has no lock, which a fork could copy while it is held. A race costs a second lookup.
    """

    def __init__(self, host: str, port: int) -> None:
        self.fresh_until_s = -math.inf
        self.answer: list[AddressInfo] | Exception | None = None
        """None until the first lookup has ended."""
        self._host = host
        self._port = port
        self._took_s = 0.0
        """The duration of the latest lookup that has ended."""
        self._lookup: _Lookup | None = None
        self._resolver = socket.getaddrinfo

    def refresh(self) -> _Lookup | None:
        """Start a lookup if one is due. Return the one that is in flight, if any."""
        if self._resolver is not socket.getaddrinfo:  # a test has replaced it, or put it back
            self._resolver = socket.getaddrinfo
            self.fresh_until_s = -math.inf
        if _now_s() < self.fresh_until_s:
            return None
        if _is_address(self._host):
            self.answer = _getaddrinfo(self._host, self._port, flags=socket.AI_NUMERICHOST)
            self.fresh_until_s = math.inf
            return None
        lookup = self._lookup
        if lookup is None or lookup.pid != os.getpid() or lookup.ended.done():
            lookup = _Lookup(Future(), _now_s(), os.getpid())
            lookup.ended.set_running_or_notify_cancel()  # so that no waiter can cancel it
            thread = threading.Thread(
                target=self._look_up, args=[lookup], name="timeball-lookup", daemon=True
            )
            try:
                thread.start()
            except RuntimeError:  # the interpreter is exiting, or the process has too many threads
                self._look_up(lookup)
            self._lookup = lookup
        return lookup

    def patience_s(self, lookup: _Lookup, limit_s: float) -> float:
        """Return how much of its `limit_s` a caller waits for a lookup."""
        if not isinstance(self.answer, list):
            return max(0.0, limit_s)
        if self._took_s > QUICK_S:
            # The next answer would probably be too late as well,
            # and each connection would wait in vain.
            return 0.0
        # Half of the caller's time is left for connecting to the old addresses.
        return max(0.0, min(lookup.began_s + QUICK_S - _now_s(), limit_s / 2))

    def addresses(self) -> list[AddressInfo]:
        """Return the latest answer, or raise it."""
        answer = self.answer
        if answer is None:
            raise SlowLookup(f"the lookup of the name {self._host} is slow; check the name servers")
        if isinstance(answer, Exception):
            raise copy.copy(answer)  # or its traceback would grow, and keep each caller's frames
        return answer

    def _look_up(self, lookup: _Lookup) -> None:
        try:
            self.answer = _getaddrinfo(self._host, self._port)
            self.fresh_until_s = _now_s() + FRESH_S
        except Exception as error:  # noqa: BLE001 (the callers raise it)
            if not isinstance(self.answer, list):
                # `fresh_until_s` stays in the past, so the next connection looks the name up again.
                self.answer = error
        self._took_s = _now_s() - lookup.began_s
        lookup.ended.set_result(None)
        if self._took_s < WARN_S:
            _SLOW_HOSTS.discard(self._host)
        elif self._host not in _SLOW_HOSTS:  # last, because logging can block
            _SLOW_HOSTS.add(self._host)
            log.warning(
                "the lookup of the name %s took %.1f s; check this machine's name servers",
                self._host,
                self._took_s,
            )


class _Started(Executor):
    """Gives `run_in_executor` the future of work that runs already."""

    def __init__(self, future: Future[None]) -> None:
        self._future = future

    def submit(self, _function: Callable[..., Any], /, *_: Any, **__: Any) -> Future[Any]:
        return self._future


_NAMES: dict[tuple[str, int], _Name] = {}
_SLOW_HOSTS: set[str] = set()
"""Those whose latest lookup was slow, which has been logged."""


def _name(host: str, port: int) -> _Name:
    # `setdefault` is atomic, so threads that race get the same object without a lock.
    return _NAMES.get((host, port)) or _NAMES.setdefault((host, port), _Name(host, port))


def _getaddrinfo(host: str, port: int, **options: int) -> list[AddressInfo]:
    look_up = socket.getaddrinfo
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and not monkey.is_module_patched("threading"):
        # In a real thread, gevent's version would leave an event loop and a thread behind.
        look_up = monkey.get_original("socket", "getaddrinfo")
    return list(look_up(host, port, type=socket.SOCK_STREAM, **options))


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _now_s(clock: Callable[[], float] = time.monotonic) -> float:
    """Read the real clock. freezegun does not replace a default argument."""
    return clock()
