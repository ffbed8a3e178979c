"""What a client may report, what it must not share, and what a fence must refuse."""

from mutants.mutant import Mutant

FLOW = "client/transport/flow.py"
SQLITE = "client/fencing/sqlite.py"
POSTGRES = "client/fencing/postgres.py"

RULES = (
    Mutant(
        "children-share-connections",
        "A forked child uses none of its parent's connections.",
        "client/transport/scopes.py::PerProcess.get",
        "return self._values[os.getpid()]",
        "return self._values[next(iter(self._values), 0)]",
        ["test_forked_children_get_their_own_responses"],
    ),
    Mutant(
        "children-share-request-ids",
        "A forked child does not repeat its parent's request ids.",
        "client/api/base.py::BaseClient._check_fork",
        "self.rng = SystemRandom()",
        "pass",
        ["test_forked_children_get_their_own_responses"],
    ),
    Mutant(
        "long-polls-take-slots",
        "Long polls use up no connection that another request needs.",
        f"{FLOW}::flow",
        "Lane.POLLS if call.wait_ms else call.lane",
        "call.lane",
        ["test_open_waits_starve_neither_heartbeats_nor_each_other"],
    ),
    Mutant(
        "writes-without-a-request-id",
        "Every write that the client may repeat carries a request id.",
        "client/api/base.py::BaseClient._call",
        "call = call._replace(request_id=self.new_request_id())",
        "pass",
        ["test_every_write_is_repeated_under_one_request_id"],
    ),
    Mutant(
        "a-second-page-passes-for-the-first",
        "A repeated replay or purge counts only if the cluster recognised the repeat.",
        f"{FLOW}::_accept",
        "not reply.idempotent",
        "False",
        ["test_a_repeat_that_the_cluster_does_not_vouch_for_is_an_unknown_outcome"],
    ),
    Mutant(
        "not-found-from-old-state",
        "A node catches up before it responds 404.",
        "cluster/api/consistency.py::confirming_not_found",
        "await replica.read(0, strong=True)",
        "pass",
        ["test_a_node_that_cannot_catch_up_does_not_say_not_found"],
    ),
    Mutant(
        "sqlite-writes-after-the-commit",
        "A block that has ended the mark's transaction writes nothing more.",
        f"{SQLITE}::_guard",
        "connection.interrupt()",
        "pass",
        ["test_a_stale_write_after_a_commit_in_the_block_is_refused"],
    ),
    Mutant(
        "postgres-blocks-share-a-transaction",
        "Concurrent blocks do not share a connection.",
        f"{POSTGRES}::_exclusive",
        "owner != me",
        "False",
        ["test_a_second_task_on_the_same_connection_is_refused"],
    ),
    Mutant(
        "postgres-commits-an-aborted-transaction",
        "A block whose transaction was aborted does not end normally.",
        f"{POSTGRES}::_transaction",
        "with _explained(name):\n                    cursor.execute(_RELEASE)",
        "pass",
        ["test_a_block_that_swallows_a_database_error_raises"],
    ),
)
