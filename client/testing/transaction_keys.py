"""Keeps the rows of `run.transaction` apart for test clusters that use one database.

Execution ids are the same in every test, so a call would find the row of an earlier test.
"""

import secrets
from functools import partial

from timeball.client.durable.base.variables import KEY_PREFIX_NOTE
from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.executors import HandlerSpec, call_with_note


class TransactionKeys:
    """The key prefix of one test cluster. It does not depend on the cluster's seed."""

    def __init__(self) -> None:
        self._prefix = f"test-{secrets.token_hex(8)}/"

    def wrap(self, handler: HandlerSpec, context: ExecutionContext) -> HandlerSpec:
        """Return the handler to call for an attempt."""
        context.notes[KEY_PREFIX_NOTE] = self._prefix
        if handler.run_in != "process":
            return handler
        function = partial(call_with_note, KEY_PREFIX_NOTE, self._prefix, handler.function)
        return handler._replace(function=function)
