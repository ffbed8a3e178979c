"""The simulator's ledger of named limits sees every grant."""

from support.sim.checks.named_limits import NamedLimitsChecker
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.durable import CheckpointKind, CheckpointWrite
from timeball.cluster.state.schema.feature_levels import FIRST_LEVEL, SUPPORTED_LEVEL
from timeball.cluster.state.schema.named_limits import Allowance, LimitUse
from timeball.cluster.state.schema.settings import RateLimit


def test_acquisition_that_its_own_entry_drops_still_counts():
    violations, state, now_ms = [], StateMachine(), 1_800_000_000_000
    checker = NamedLimitsChecker(violations.append)

    def apply(*operations):
        index, entry = state.applied_index + 1, op.encode_entry(now_ms, list(operations))
        checker.applied(index, entry, state, state.apply(index, entry))

    def acquire(name):
        uses = (LimitUse("api", "", 2),)
        return CheckpointWrite(*hold, name, CheckpointKind.ACQUIRE, uses=uses, has_turn=True)

    apply(op.RaiseLevel(FIRST_LEVEL, SUPPORTED_LEVEL))
    apply(op.DeclareLimit("api", "", Allowance(0, RateLimit(6, 1_000, 0)), None))
    apply(op.CreateJobs("", [op.NewJob("q", b"")]))
    (run,) = state.list_executions(queue="q", limit=1).items
    apply(op.Claim("w", "", 60_000, [(run.job.id, run.nominal_ms)]))
    hold = run.job.id, run.nominal_ms, run.token
    cancel = CheckpointWrite(*hold, "$cancelled", CheckpointKind.VALUE, drop=("first",))
    apply(op.WriteCheckpoints([acquire("first"), cancel]))
    apply(op.WriteCheckpoints([acquire("second")]))
    assert "first" not in run.table.checkpoints
    assert (state.limits.usage("api", "", now_ms).used, violations) == (4, [])
