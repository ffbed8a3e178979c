"""Records what the holders of leases do and see, for the rule `repeats` of `bench`.

It reads the requests of all clients and the responses that reach them, so it covers every kind of
simulated worker. Each delivery counts as a start. All times are true times.
"""

from collections import defaultdict
from collections.abc import Callable
from typing import Any

import msgspec

from timeball.bench.verify.history import (
    Event,
    HandlerReturned,
    HandlerStarted,
    LeasePromised,
    ProcessSignalled,
    ReportAnswered,
    ReportSent,
    WorkerRetired,
    promised_ms,
)
from timeball.bench.verify.repeats import check_repeats

_CLAIMS = "/v1/claims"
_WITHDRAW = "/v1/claims/withdraw"
_EXECUTIONS = "/v1/executions/"
_GIVING_UP = {"fail": "fail", "release": "release", "decline": "release", "suspend": "suspend"}
_WATCHED = {_CLAIMS, _WITHDRAW}
_WATCHED |= {_EXECUTIONS + verb for verb in (*_GIVING_UP, "complete", "heartbeat")}
_NEVER_REFUSED_BYTES = 256
_FULL = 429

Ended = Callable[[bytes | None], None]
"""Gets the body of a successful response, or None if there was none."""


class Holders:
    """The history of all leases, as their holders know it."""

    def __init__(self, true_us: Callable[[], int], ahead_ms: int) -> None:
        """The cluster's time is at most `ahead_ms` ahead of the true time."""
        self.on_repeat: list[Callable[[], None]] = []
        """Called when a claim gets leases after one of its requests has failed."""
        self.crowded_claims = 0
        self._true_us = true_us
        self._ahead_ms = ahead_ms
        self._events: list[Event] = []
        self._first_sent_us: dict[str, int] = {}
        self._withdrawn_us: dict[str, int] = {}
        self._deliveries: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
        """By the request id of their claim."""
        self._timeouts_ms: dict[int, int] = {}

    def judge(self) -> tuple[int, list[str]]:
        """Return the number of repeated starts, and the violations."""
        for request_id, at_us in self._withdrawn_us.items():
            self._give_up("release", self._deliveries[request_id], at_us)
        finding = check_repeats(self._events)
        return finding.examined, [str(violation) for violation in finding.violations]

    def died(self, holder: str) -> None:
        self._events.append(ProcessSignalled(at_us=self._true_us(), process=holder, signal="kill"))

    def returned(self, holder: str, token: int) -> None:
        self._events.append(HandlerReturned(at_us=self._true_us(), source=holder, token=token))

    def retired(self, holder: str) -> None:
        self._events.append(WorkerRetired(at_us=self._true_us(), source=holder))

    def found_no_room(self, token: int) -> None:
        """A holder's checkpoint was refused, so it must suspend.

        A repeat of the write ends the lease (reference/protocol/durable-tasks.md), even if the
        refusal was lost. So this one cause is taken from the cluster.
        """
        self._give_up("suspend", [{"execution_id": "", "token": token}], self._true_us())

    def sent(self, holder: str, request: bytes) -> Ended | None:
        """Note a request. Return what to call at its end, if that matters."""
        head, _, raw = request.partition(b"\r\n\r\n")
        method, path, _ = head.decode().split(" ", 2)
        if method != "POST" or path not in _WATCHED:
            return None
        body, sent_us = msgspec.msgpack.decode(raw), self._true_us()
        verb = path.rpartition("/")[2]
        if path == _WITHDRAW:
            for request_id in body["request_ids"]:
                self._withdrawn_us.setdefault(request_id, sent_us)
            return None
        if verb in _GIVING_UP:
            self._give_up(_GIVING_UP[verb], body["items"], sent_us)
            return None
        if path == _CLAIMS and body.get("request_id"):
            self._first_sent_us.setdefault(body["request_id"], sent_us)
        if verb == "complete":
            self._events += [ReportSent(**_completion(holder, x, sent_us)) for x in body["items"]]
        note = getattr(self, f"_after_{verb}")
        return lambda raw: note(holder, body, sent_us, msgspec.msgpack.decode(raw) if raw else {})

    def _after_claims(self, holder: str, _claim: Any, sent_us: int, response: Any) -> None:
        deliveries = response.get("executions")
        if not deliveries:
            return
        self.crowded_claims += response.get("crowded", False)
        first_us = self._first_sent_us.get(response["request_id"], sent_us)
        self._deliveries[response["request_id"]] += deliveries
        for one in deliveries:
            token = one["token"]
            self._timeouts_ms[token] = one["timeout_ms"]
            self._events.append(
                HandlerStarted(
                    at_us=self._true_us(),
                    source=holder,
                    execution_id=one["execution_id"],
                    token=token,
                )
            )
            began_us = max(first_us, (one["due_ms"] - self._ahead_ms) * 1000)
            self._promise(token, began_us, one["lease_ms"])
        if first_us < sent_us:
            for callback in list(self.on_repeat):
                callback()

    def _after_heartbeat(self, _holder: str, beats: Any, sent_us: int, response: Any) -> None:
        for beat, result in zip(beats["items"], response.get("results", ()), strict=False):
            if remaining_ms := result["lease_remaining_ms"]:  # a lost lease has none
                self._promise(beat["token"], sent_us, remaining_ms)

    def _after_complete(self, holder: str, successes: Any, sent_us: int, response: Any) -> None:
        """A job runs again if its result or its follow-ups are refused (reference/memory.md)."""
        items = successes["items"]
        for one, result in zip(items, response.get("results", ()), strict=False):
            fields = _completion(holder, one, self._true_us())
            self._events.append(
                ReportAnswered(**fields, verdict=result["verdict"], sent_us=sent_us)
            )
        if response:
            refused = {
                one["execution_id"]
                for one in response["results"]
                if one.get("refusal") or one["status"] == _FULL
            }
            failed = [item for item in items if item["execution_id"] in refused]
        else:
            failed = [item for item in items if _may_be_refused(item)]
        self._give_up("fail", failed, sent_us)

    def _promise(self, token: int, from_us: int, lease_ms: int) -> None:
        length_ms = promised_ms(lease_ms, self._timeouts_ms.get(token, 0))
        self._events.append(LeasePromised(token=token, until_us=from_us + length_ms * 1000))

    def _give_up(self, kind: Any, items: list[dict[str, Any]], at_us: int) -> None:
        self._events += [
            ReportSent(at_us=at_us, kind=kind, execution_id=one["execution_id"], token=one["token"])
            for one in items
        ]


def _completion(holder: str, item: dict[str, Any], at_us: int) -> dict[str, Any]:
    lease = {"execution_id": item["execution_id"], "token": item["token"]}
    return {"at_us": at_us, "source": holder, "kind": "complete", **lease}


def _may_be_refused(success: dict[str, Any]) -> bool:
    is_large = len(msgspec.msgpack.encode(success.get("result"))) > _NEVER_REFUSED_BYTES
    return bool(is_large or success.get("jobs") or success.get("steps"))
