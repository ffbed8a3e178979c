"""Creates the jobs of the reactions that `apply.reactions` has recorded (decision 0052)."""

from timeball.cluster.state.apply.durable.tables import table_of
from timeball.cluster.state.apply.jobs import create_accepted
from timeball.cluster.state.apply.reactions import ended_id, owe
from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.sizes import reaction_bytes
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.definitions import Reaction
from timeball.cluster.state.schema.validation import is_valid_reaction
from timeball.cluster.state.store import Store


def create_owed(store: Store) -> None:
    """Use this entry's remaining job ids. The leader writes entries until none is owed.

    No limit refuses a reaction: the job that has ended was charged for it.
    """
    for _ in range(min(len(store.owed_reactions), store.job_ids_left)):
        reaction, payload = store.owed_reactions.popleft()
        store.owed_bytes -= reaction_bytes(reaction) + len(payload)
        execution = create_accepted(store, reaction.job(payload))
        if store.durable.keys.dead and execution.state is ExecutionState.SCHEDULED:
            _borrow_key(store, execution, payload)


def _borrow_key(store: Store, reaction: Execution, payload: bytes) -> None:
    """Let a reaction pass the dead letter that it reports, if that holds its concurrency key."""
    job = reaction.job
    for holder in store.durable.keys.dead_holders_of(job.queue, job.options.concurrency_key):
        if ended_id(payload) == f"{holder[0]}-{holder[1]}":
            table_of(store, reaction).key_lender = holder


def _records(store: Store) -> list[object]:
    return [(reaction.stored(), payload) for reaction, payload in store.owed_reactions]


def _load(store: Store, record: tuple[Reaction, bytes]) -> str | None:
    if not is_valid_reaction(record[0]):
        return "a reaction is invalid"
    owe(store, record[0], record[1])
    return None


FEATURE: Feature = Feature(
    sections=(Section(50, feature_levels.REACTIONS, tuple[Reaction, bytes], _records, _load),)
)
