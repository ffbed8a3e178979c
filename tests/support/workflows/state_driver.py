"""Runs workflows on a bare state machine, by the names of their steps."""

from msgspec.structs import replace

from support.sim.checks.sizes import totals
from timeball.client.messages import STEP_STATES
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.feature_levels import FIRST_LEVEL, SUPPORTED_LEVEL
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.settings import ClusterSettings
from timeball.cluster.state.schema.workflows import GraphPart, StepDefinition

JOB = op.NewJob("q", b"\xc0")
WHENS = ("success", "failure", "always")


def steps(*lines: str, **jobs) -> list[StepDefinition]:
    """Each line is a name, then its parents, then possibly `when`. `jobs` overrides job fields."""
    places: dict[str, int] = {}
    made = []
    for line in lines:
        name, *after = line.split()
        when = WHENS.index(after.pop()) if after and after[-1] in WHENS else 0
        job = replace(JOB, **jobs[name]) if name in jobs else JOB
        made.append(StepDefinition(name, job, tuple(places[one] for one in after), when))
        places[name] = len(places)
    return made


class Driver:
    def __init__(self, level=SUPPORTED_LEVEL, **settings):
        self.machine = StateMachine()
        self.now_ms = 1_800_000_000_000
        self.events = []
        self.apply(op.RaiseLevel(FIRST_LEVEL, level))
        self.configure(**settings)

    def configure(self, **settings):
        self.apply(op.Lead("a", ClusterSettings(**settings)))

    def apply(self, *operations):
        """Apply one entry, and return the result of its first operation."""
        entry = op.encode_entry(self.now_ms, operations)
        self.applied = self.machine.apply(self.machine.applied_index + 1, entry)
        assert self.applied.halt is None, self.applied.halt
        self.events += self.applied.events
        return self.applied.results[0] if operations else None

    def drain(self) -> int:
        """Apply entries until no workflow has work left, and return how many."""
        entries = 0
        while self.machine.workflows.busy:
            self.apply(op.ContinueWorkflows())
            entries += 1
            assert entries < 100_000, "the agenda never ends"
        return entries

    def upload(self, definitions, size=500) -> GraphPart:
        draft = start = 0
        while len(definitions) - start > size:
            part = GraphPart(definitions[start : start + size], draft, start)
            result = self.apply(op.UploadGraph(part))
            assert result.status is ChangeStatus.CREATED, result
            draft, start = result.id, start + size
        return GraphPart(definitions[start:], draft, start)

    def create(self, *lines, **jobs) -> int:
        result = self.apply(op.CreateWorkflow(self.upload(steps(*lines, **jobs))))
        assert result.status is ChangeStatus.CREATED, result
        self.id = result.id
        return result.id

    @property
    def workflow(self):
        return self.machine.workflows.get(self.id)

    @property
    def state(self) -> str:
        return self.workflow.state.name.lower()

    def states(self) -> dict[str, str]:
        return {
            subgraph.name_of(place): STEP_STATES[state]
            for subgraph in self.workflow.subgraphs.values()
            for place, state in enumerate(subgraph.states)
        }

    def end_of(self, name):
        subgraph, place = self.workflow.find(name)
        assert subgraph.ends[place] is not None, f"step {name} has not ended"
        return subgraph.ends[place]

    def execution(self, name):
        subgraph, place = self.workflow.find(name)
        assert subgraph.jobs[place], f"step {name} has no job"
        return self.machine.job(subgraph.jobs[place]).executions

    def lease(self, execution) -> tuple[int, int, int]:
        """Return the hold on an execution, which is claimed unless it is leased already."""
        identity = execution.job.id, execution.nominal_ms
        if execution.token not in self.machine.leased:
            assert self.apply(op.Claim("w", "", 10_000, [identity])) != [0]
        return *identity, self.machine.execution(*identity).token

    def claim(self, name):
        return self.lease(self.execution(name))

    def succeed(self, *names, result=b"\xc0"):
        for name in names:
            self.apply(op.Succeed([op.Success(*self.claim(name), result)]))

    def kill(self, name):
        self.apply(op.Fail([op.Failure(*self.claim(name), "Boom", "no", non_retryable=True)]))

    def add(self, name, *lines, **jobs):
        success = op.Success(*self.claim(name))
        return self.apply(op.SucceedWithFollowUps(success, (), self.upload(steps(*lines, **jobs))))

    def cancel(self, force=False):
        return self.apply(op.CancelWorkflow(self.id, force)).status

    def retry(self):
        return self.apply(op.RetryWorkflow(self.id)).status

    def reload(self):
        """Continue with a node that starts from a snapshot, which must have the same indexes."""
        twin = StateMachine()
        twin.load(self.machine.dump())
        assert twin.digest() == self.machine.digest()
        assert _derived(twin) == _derived(self.machine)
        self.machine = twin


def _derived(machine):
    index = machine.workflows
    return (
        totals(machine),
        (index.held, index.running, index.finished.size, index.failed.size),
        {job: (sub.workflow.id, sub.number, at) for job, (sub, at) in index.steps_by_job.items()},
        {graph.id: graph.users for graph in index.graphs.values()},
        [(one.counts, one.queues, one.edges, one.size) for one in index.by_id.values()],
    )
