"""What all parts of a durable run share. Each part keeps one rule; `call_runner` lists them."""

from typing import NamedTuple

from timeball.client.durable.record.decision import Decision
from timeball.client.durable.record.table import CheckpointTable
from timeball.client.durable.record.writers import RunWriter
from timeball.client.handlers.context import ExecutionContext


class RunCore(NamedTuple):
    """The objects that last as long as a run's lease, and that depend on none of its parts."""

    writer: RunWriter
    context: ExecutionContext
    decision: Decision
    table: CheckpointTable


class RunPart:
    """Has the members of its `RunCore` as attributes."""

    def __init__(self, core: RunCore) -> None:
        self._core = core
        self._writer = core.writer
        self._clock = core.writer.clock
        self._context = core.context
        self._decision = core.decision
        self._table = core.table
