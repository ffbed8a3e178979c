"""Carries the client calls of a handler in a process over the pipe to its worker."""

import itertools
import os
import pickle
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

from timeball.client.api import facts
from timeball.client.api.proxy import ProxyTarget, Request
from timeball.client.durable.base.enqueue_log import with_encoded_message
from timeball.client.messages import STREAMS_CHECKPOINT
from timeball.client.runtime.running import result_of


class ClientCall(NamedTuple):
    """A pickled `Request`. It is pickled separately, because loading it may fail."""

    number: int
    request: bytes


class ClientReply(NamedTuple):
    """The pickled value or exception of a call."""

    number: int
    outcome: bytes


class ChildCalls:
    """The handler's side: sends calls from any thread, and waits for their replies."""

    def __init__(self, send: Callable[[ClientCall], None]) -> None:
        self._send = send
        self._pid = os.getpid()
        self._numbers = itertools.count()
        self._waiting: dict[int, Future[bytes]] = {}

    def perform(self, request: Request) -> Any:
        """Return what the call returned in the worker, or raise what it raised."""
        # `process_main.serve` closes the pipe in a forked child, so no reply would ever come.
        if os.getpid() != self._pid:
            raise RuntimeError("context.sync_client does not work after a fork: use SyncClient()")
        if facts.of(str(request.target)).takes == "message":  # it may need a codec
            args, kwargs = with_encoded_message(request.args, request.kwargs)
            request = request._replace(args=args, kwargs=kwargs)
        call = ClientCall(next(self._numbers), pickle.dumps(request))
        reply = self._waiting[call.number] = Future()
        self._send(call)
        outcome = pickle.loads(result_of(reply))
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    def replied(self, reply: ClientReply) -> None:
        """Wake the thread that waits for this reply."""
        self._waiting.pop(reply.number).set_result(reply.outcome)


class ProxiedCalls:
    """The worker's side, for one attempt: starts calls without blocking, and sends the replies."""

    def __init__(self, target: ProxyTarget, send: Callable[[ClientReply], None]) -> None:
        # The process is reused, and iterators that a handler leaves open must end with its attempt.
        self._target = target.scoped()
        self._send = send
        self._in_flight: set[Future[Any]] = set()
        self.has_sent_checkpoint = False

    def start(self, call: ClientCall) -> None:
        """Start a call. Its reply is sent when it ends."""
        try:
            future = self._target.start(request := pickle.loads(call.request))
        except Exception as error:  # noqa: BLE001 (the handler gets it)
            self._send(ClientReply(call.number, _pickled(error)))
        else:
            # At a deadline, the worker leaves `on_failure` to the clean-up if the job has a
            # checkpoint. A write to its streams creates none.
            if request.action == "checkpoint" and request.args[0].name != STREAMS_CHECKPOINT:
                self.has_sent_checkpoint = True
            self._in_flight.add(future)
            future.add_done_callback(partial(self._reply, call.number))

    def cancel(self) -> None:
        """Cancel the calls in flight, because their attempt has ended."""
        for future in self._in_flight.copy():
            future.cancel()

    def _reply(self, number: int, future: Future[Any]) -> None:
        self._in_flight.discard(future)
        if future.cancelled():
            outcome: object = RuntimeError("the attempt ended before this call did")
        else:
            outcome = future.exception() or future.result()
        self._send(ClientReply(number, _pickled(outcome)))


def _pickled(outcome: object) -> bytes:
    try:
        return pickle.dumps(outcome)
    except Exception:  # noqa: BLE001 (middleware may return or raise anything)
        return pickle.dumps(RuntimeError(f"cannot be passed to the handler's process: {outcome!r}"))
