"""Runs durable tasks on a bare state machine."""

from msgspec.structs import replace

from support.sim.checks.sizes import check_sizes
from support.workflows.state_driver import JOB, Driver
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.durable import CheckpointKind, CheckpointWrite, Suspension
from timeball.cluster.state.schema.results import ItemResult, Written


def identity(execution: Execution) -> tuple[int, int]:
    return execution.job.id, execution.nominal_ms


class DurableDriver(Driver):
    """The methods that act for a worker claim the execution first, unless it is leased."""

    def submit(self, **fields) -> Execution:
        (created,) = self.apply(op.CreateJobs("", [replace(JOB, **fields)])).jobs
        return self.machine.execution(created.job, created.nominal_ms)

    def can_claim(self, run) -> bool:
        return self.apply(op.Claim("w", "", 10_000, [identity(run)])) != [0]

    def write(self, run, name, kind=CheckpointKind.VALUE, **fields) -> Written:
        item = CheckpointWrite(*self.lease(run), name, kind, **fields)
        return self.apply(op.WriteCheckpoints([item]))[0]

    def sleep(self, run, name, delay_ms=-1, until_ms=0) -> Written:
        return self.write(run, name, CheckpointKind.SLEEP, delay_ms=delay_ms, until_ms=until_ms)

    def receive(self, run, name, message="m", timeout_ms=-1) -> Written:
        return self.write(run, name, CheckpointKind.RECEIVE, message=message, delay_ms=timeout_ms)

    def try_call(self, run, name, **fields) -> Written:
        return self.write(run, name, CheckpointKind.CALL, child=replace(JOB, **fields))

    def call(self, run, name, **fields) -> Execution:
        return self.machine.execution(*self.try_call(run, name, **fields).checkpoint.child)

    def suspend(self, run, *names, **fields) -> ItemResult:
        return self.apply(op.Suspend([Suspension(*self.lease(run), names, **fields)]))[0]

    def send(self, run, message_id, value=b"\x01", name="m") -> Written:
        return self.apply(op.SendMessage(*identity(run), name, message_id, value))

    def complete(self, run, result=b"\xc0") -> ItemResult:
        return self.apply(op.Succeed([op.Success(*self.lease(run), result)]))[0]

    def fail(self, run, *, final=True, **fields) -> None:
        failure = op.Failure(*self.lease(run), "Boom", "no", 0, final, **fields)
        self.apply(op.Fail([failure]))

    def replay(self, *runs, from_checkpoint="") -> list[ItemResult]:
        return self.apply(op.Replay([(*identity(run), 0) for run in runs], from_checkpoint))

    def check(self) -> None:
        """A node that loads a snapshot derives the same sizes and counts."""
        check_sizes(self.machine)
        twin = StateMachine()
        twin.load(self.machine.dump())
        assert twin.digest() == self.machine.digest()
        assert _derived(twin) == _derived(self.machine)
        assert _deadlines(twin) == _deadlines(self.machine)


def _derived(machine):
    store = machine._store
    by_queue = {name: (x.suspended, x.idle, x.leased_by_key) for name, x in machine.queues.items()}
    returning = set(map(identity, store.durable.returning))
    cleaning_up = set(map(identity, store.durable.cleaning_up))
    return (
        by_queue,
        returning,
        cleaning_up,
        store.durable.suspended,
        store.dead_bytes,
        store.finished_bytes,
    )


def _deadlines(machine):
    return {identity(run): at_ms for run, at_ms in machine.deadlines.times.items()}
