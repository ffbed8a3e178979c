"""What runs out on a known day: API keys in use, certificates, and the latest backup.

`ExpiryMonitor` is the one source of these for the log, the metrics, the cluster's status, the
attention list and notifications. Keys and backups are judged from the replicated state, so a
restart or a new leader neither clears nor repeats a warning.
"""

import heapq
import logging
import time
from collections.abc import Callable, Iterator, Mapping
from itertools import pairwise
from typing import NamedTuple

from timeball.client.messages import Severity
from timeball.cluster.health.node_health import Found
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.api_keys import ApiKey, KeyUse

_log = logging.getLogger(__name__)

DAY_MS = 86_400_000
WARNING_MS = 14 * DAY_MS
CRITICAL_MS = 3 * DAY_MS
"""How long before its end an expiry has each severity."""
MAX_KEYS = 20
"""Of the keys in use, only those that expire first are reported."""
_REGULAR_BACKUPS = 3
_RECENT_BACKUPS_MS = 35 * DAY_MS
_LOG_CHECK_MS = 4_000
_LOG_LEVELS = {"info": logging.INFO, "warning": logging.WARNING, "critical": logging.ERROR}
_CERTIFICATES = {
    "node": ("certificate", "its", "renew it with `timeball cert issue`"),
    "ca": ("ca_certificate", "its CA's", "change to a new CA"),
}


class Expiry(NamedTuple):
    """One thing that runs out at `at_ms`. It has no `severity` while that is far off."""

    kind: str
    name: str
    at_ms: int
    severity: Severity | None
    title: str
    text: str

    @property
    def needs_action(self) -> bool:
        """Whether it is worth an alert or a notification."""
        return self.severity in ("warning", "critical")


class ExpiryMonitor:
    """The expiries that one node knows of."""

    def __init__(
        self,
        node: str,
        state: StateMachine,
        now_ms: Callable[[], int],
        serving: Callable[[], bool],
        backup_every_ms: int | None,
    ) -> None:
        self.certificates: Callable[[], Mapping[str, float]] = dict
        """Returns `NodeTls.expiry_s`. A node with TLS sets it."""
        self._node = node
        self._state = state
        self._now_ms = now_ms
        self._serving = serving
        self._backup_every_ms = backup_every_ms
        self._usual_pause = 0, 0
        """The time of a backup, and `_usual_pause_ms` as of then."""
        self._checked_ms = 0
        self._logged_ms: dict[tuple[str, Severity], int] = {}

    def of_cluster(self) -> Iterator[Expiry]:
        """Yield the keys in use that expire, and when the next backup is overdue."""
        now_ms = self._now_ms()
        keys = [key for key, use in self._state.used_api_keys() if _is_needed(key, use, now_ms)]
        for key in heapq.nsmallest(MAX_KEYS, keys, lambda key: (key.expires_ms, key.name)):
            yield _of_key(key, now_ms)
        # 0 turns the check off, and None takes the interval from past backups.
        if self._backup_every_ms != 0 and (last_ms := self._state.last_backup_ms):
            # This scans the audit log, so it is done once for each backup.
            if self._usual_pause[0] != last_ms:
                self._usual_pause = last_ms, _usual_pause_ms(self._state)
            yield _of_backup(last_ms, self._backup_every_ms or self._usual_pause[1], now_ms)

    def of_node(self) -> Iterator[Expiry]:
        """Yield this node's certificates. TLS judges them by the system's clock."""
        for which, at_s in self.certificates().items():
            kind, whose, remedy = _CERTIFICATES[which]
            at_ms = int(at_s * 1_000)
            now_ms = int(time.time() * 1_000)
            text = f"{whose} certificate {_expires(at_ms, now_ms)}: {remedy}"
            severity = _severity(at_ms - now_ms, WARNING_MS, CRITICAL_MS)
            yield Expiry(kind, self._node, at_ms, severity, f"node {self._node}", text)

    def problems(self) -> list[Found]:
        """Return the certificates as node problems. These regular calls also drive the log."""
        own = [*self.of_node()]
        now_ms = self._now_ms()
        # `abs` keeps a clock that was set back from silencing the log.
        if abs(now_ms - self._checked_ms) >= _LOG_CHECK_MS:
            self._checked_ms = now_ms
            # Only the leader's state is certain to be current.
            self._log([*own, *self.of_cluster()] if self._serving() else own, now_ms)
        # Keys and backups are left out, because every node would report the same ones as its own.
        return [(one.kind, one.severity, one.text) for one in own if one.severity]

    def _log(self, expiries: list[Expiry], now_ms: int) -> None:
        """Log each when it reaches a severity, and then daily."""
        self._logged_ms = {k: ms for k, ms in self._logged_ms.items() if abs(now_ms - ms) < DAY_MS}
        for one in expiries:
            if one.severity and (key := (one.text, one.severity)) not in self._logged_ms:
                self._logged_ms[key] = now_ms
                _log.log(_LOG_LEVELS[one.severity], "%s: %s", one.title, one.text)


def _usual_pause_ms(state: StateMachine) -> int:
    """Return the longest recent pause between backups, at least a day; 0 before the third one."""
    times = [one.time_ms for one in state.audit.entries if one.action == "confirmBackup"]
    if len(times) < _REGULAR_BACKUPS:
        return 0
    return max(DAY_MS, *(b - a for a, b in pairwise(times) if b >= times[-1] - _RECENT_BACKUPS_MS))


def _of_backup(last_ms: int, every_ms: int, now_ms: int) -> Expiry:
    """Without `every_ms`, an old backup is only `info`, because no further one may be planned."""
    due_ms = last_ms + (every_ms or DAY_MS) * 13 // 12  # a daily one may be two hours late
    title = "A backup is overdue" if every_ms else "The last backup is over a day old"
    text = (
        f"the last one was stored on {_render(last_ms)}: check what runs `timeball cluster"
        " backup`, or set limits.backup_every_ms to how often it does (0 for never)"
    )
    severity: Severity = "warning" if every_ms else "info"
    return Expiry("backup", "", due_ms, severity if now_ms > due_ms else None, title, text)


def _is_needed(key: ApiKey, use: KeyUse, now_ms: int) -> bool:
    """Whether a key is in use, or still was when it recently expired.

    It is out of use once it has been silent for twice its longest pause. So a monthly job's key
    counts between its runs, and a worker's key ceases to count soon after it was replaced.
    """
    if key.revoked_ms or now_ms > key.expires_ms + min(CRITICAL_MS, key.lifetime_ms):
        return False
    # An expired key is refused, so its silence since then shows nothing.
    silent_ms = min(now_ms, key.expires_ms) - use.last_ms
    # A use is recorded only once in `use_step_ms`, so even a busy key looks silent for that long.
    return silent_ms <= 2 * max(use.longest_pause_ms, key.use_step_ms)


def _of_key(key: ApiKey, now_ms: int) -> Expiry:
    """A short-lived key may be replaced routinely, so the first half of its life is only `info`."""
    left_ms = key.expires_ms - now_ms
    life_ms = key.lifetime_ms
    severity = _severity(left_ms, min(WARNING_MS, life_ms // 2), min(CRITICAL_MS, life_ms // 8))
    title = f"API key {key.name} {'expires soon' if left_ms > 0 else 'has expired'}"
    text = (
        f"the key {_expires(key.expires_ms, now_ms)} while in use: give its programs a new one"
        f" from `timeball apikey create`, and then run `timeball apikey revoke {key.name}`"
    )
    return Expiry("api_key", key.name, key.expires_ms, severity, title, text)


def _severity(left_ms: int, warning_ms: int, critical_ms: int) -> Severity | None:
    if left_ms < warning_ms:
        return "critical" if left_ms < critical_ms else "warning"
    return "info" if left_ms < WARNING_MS else None


def _expires(at_ms: int, now_ms: int) -> str:
    return f"{'expired' if at_ms <= now_ms else 'expires'} on {_render(at_ms)}"


def _render(time_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(time_ms // 1_000))
