"""The thread in which a worker relays an outbox. It outlasts outages of either server.

A lease in the database lets one relay work at a time, only to save work. A relay polls more often
while rows arrive.
"""

import hashlib
import math
import os
import secrets
import socket
import threading
import time
from contextlib import closing
from contextvars import Context
from functools import lru_cache

from timeball.client.api.connection import ConnectionSettings
from timeball.client.api.sync_client import SyncClient
from timeball.client.errors import TimeballError
from timeball.client.outbox.adapters.base import Database, Link
from timeball.client.outbox.backlog import Backlog
from timeball.client.outbox.sender import REQUEST_TIMEOUT_MS, Sender, describe, log
from timeball.client.outbox.table import LEASE_MS, OutboxTable, now_ms

_TEND_S = LEASE_MS / 3_000
"""How often the active relay renews its lease and cleans up."""
_STANDBY_S = 0.5
_MIN_RETRY_S = 0.1
_MAX_RETRY_S = 2.0
_REPEAT_LOG_S = 60.0
_STOP_S = 1.0
_MAX_UNRELEASED = 1_000
_PRUNE_S = 0.25
_CHECK_JOB_MS = 3_600_000
"""How often the cluster is asked whether a row's job has ended."""
_POLL_S = {"postgresql": (0.002, 0.05), "sqlite": (0.02, 0.02)}
"""The shortest and longest pause. Between them it is a quarter of the time since the last row."""


def name_suffix(cluster: ConnectionSettings) -> str:
    """Return how the names of a cluster's relays end, which tells writers where rows belong."""
    return _suffix_of(cluster.urls)


@lru_cache
def _suffix_of(urls: tuple[str, ...]) -> str:
    return "@" + hashlib.sha256(",".join(sorted(urls)).encode()).hexdigest()[:12]


class Relay:
    """Sends an outbox's rows while it has the lease, and otherwise stands by.

    It uses one database connection. Stopping it, or killing it at any point, loses nothing.
    """

    def __init__(self, database: Database, cluster: ConnectionSettings, keep_ms: int) -> None:
        self._database = database
        self._cluster = cluster
        self._keep_ms = keep_ms
        # Containers may share a host name and a process id. The whole name must fit in 255
        # characters.
        self._name = f"{socket.gethostname()[:200]}-{os.getpid()}-{secrets.token_hex(3)}"
        self._name += name_suffix(cluster)
        self._stopped = threading.Event()
        self._retry_s = 0.0
        self._error = ""
        self._logged_s = -math.inf
        self._report_s = 0.0
        self._thread = threading.Thread(
            target=self._run, name="timeball-outbox", daemon=True, context=Context()
        )
        self._thread.start()

    def stop(self) -> None:
        """Hand the lease over and end. A relay that waits for a server is left to end later."""
        self._stopped.set()
        self._thread.join(_STOP_S)

    def _run(self) -> None:
        with SyncClient(self._cluster, timeout_ms=REQUEST_TIMEOUT_MS) as client:
            while not self._stopped.wait(self._retry_s):
                try:
                    with closing(self._database.connect()) as link:
                        self._use(link, client)
                except Exception as error:  # noqa: BLE001 - each driver has its own
                    self._failed(error)

    def _use(self, link: Link, client: SyncClient) -> None:
        table = OutboxTable(link)
        sender = Sender(table, client)
        while not self._stopped.is_set():
            try:
                # A send needs a log index from before its read. This also keeps a relay that cannot
                # reach the cluster from taking the lease.
                sender.refresh()
                self._serve(link, table, sender)
            # The cluster has failed, so the database connection stays. After any other error,
            # `_run` opens a new one.
            except TimeballError as error:
                self._failed(error)
                self._stopped.wait(self._retry_s)
        if (table.relay() or [""])[0] == self._name:
            # This frees the lease, so that a standby need not wait for it to expire.
            table.take_lease(self._name, "")

    def _serve(self, link: Link, table: OutboxTable, sender: Sender) -> None:
        tend_s = report_s = yield_until_s = busy_s = 0.0
        backlog = Backlog(table, self._database.name, self._name)
        min_poll_s, max_poll_s = _POLL_S[link.dialect]
        while not self._stopped.is_set():
            # The cluster holds a row's receipt until its release, and can hold only so many.
            if (time_s := time.monotonic()) >= tend_s or sender.unreleased >= _MAX_UNRELEASED:
                # A relay whose API key lacks a queue works on, but leaves the lease to any other.
                if not table.take_lease(self._name, "" if time_s < yield_until_s else self._name):
                    self._recovered()
                    self._stopped.wait(_STANDBY_S)
                    continue
                if time_s >= report_s:
                    backlog.report(sender)
                    # A report lists all rows that wait, so sending gets as much time again. But
                    # the leader takes a relay that is silent for long for one that has stopped.
                    report_s = time.monotonic() + min(time.monotonic() - time_s, _TEND_S)
                self._tend(table, sender)
                tend_s = time.monotonic() + _TEND_S
            if not sender.send():
                self._recovered()
                self._stopped.wait(min(max((time_s - busy_s) / 4, min_poll_s), max_poll_s))
                continue
            busy_s = time.monotonic()
            if sender.lacks_permission:
                yield_until_s = busy_s + 3 * _TEND_S

    def _tend(self, table: OutboxTable, sender: Sender) -> None:
        sender.release()
        until_s = time.monotonic() + _PRUNE_S
        while time.monotonic() < until_s:
            # A row stays while its job is unfinished, so that its handle's id remains valid.
            has_more = sender.mark_ended(now_ms() - min(self._keep_ms, _CHECK_JOB_MS))
            if not (table.prune(now_ms() - self._keep_ms) or has_more):
                break
        if until_s >= self._report_s:
            self._report_s = until_s + 10 * _REPEAT_LOG_S
            if refused := table.count("refused"):
                log.warning(
                    "the outbox of %s has %d refused rows; see `timeball outbox list`",
                    self._database.name,
                    refused,
                )

    def _failed(self, error: Exception) -> None:
        self._retry_s = min(max(2 * self._retry_s, _MIN_RETRY_S), _MAX_RETRY_S)
        kind = type(error).__name__
        if kind != self._error or time.monotonic() >= self._logged_s + _REPEAT_LOG_S:
            self._error = kind
            self._logged_s = time.monotonic()
            log.error(
                "cannot relay the outbox of %s, and keeps trying: %s",
                self._database.name,
                describe(error),
            )

    def _recovered(self) -> None:
        if self._error:
            log.info("relaying the outbox of %s works again", self._database.name)
        self._error = ""
        self._retry_s = 0.0
