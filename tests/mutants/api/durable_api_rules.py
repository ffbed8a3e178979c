"""Rules of the endpoints of durable tasks."""

from mutants.mutant import Mutant

API = "cluster/api/endpoints/durable"

RULES = (
    Mutant(
        "child-without-the-submit-role",
        "Only a key that may submit jobs creates a child.",
        f"{API}/checkpoints.py::_parse_child",
        "call.require(permissions.SUBMIT)",
        "pass",
        ["test_a_child_needs_the_submit_role_and_its_queue"],
    ),
    Mutant(
        "message-repeat-after-archiving",
        "A repeated message is a duplicate, also when only the archive has its execution.",
        f"{API}/outside.py::deliver",
        "execution.table.has_message(message_id)",
        "False",
        ["test_an_archived_execution_recognises_a_repeat_and_refuses_a_new_message"],
    ),
    Mutant(
        "resent-message-reaches-the-next-job",
        "A message that an earlier job of its key has got is a duplicate.",
        "cluster/api/writes/keyed_messages.py::earlier_recipient",
        "execution.table.has_message(message_id)",
        "False",
        ["test_a_resent_message_does_not_reach_the_next_holder_of_its_key"],
    ),
    Mutant(
        "run-replayed-although-its-steps-may-be-removed",
        "A schedule's run is not replayed if retention could remove its durable steps first.",
        "cluster/history/letter_records.py::may_replay_run",
        "_is_near_retention(state, related)",
        "False",
        ["test_run_is_not_replayed_below_level_10_if_retention_could_remove_its_steps"],
    ),
    Mutant(
        "message-key-reaches-a-hidden-queue",
        "A key that is limited to queues finds no job of another by its idempotency key.",
        f"{API}/outside.py::_latest_with",
        "scope=call.patterns",
        "scope=None",
        ["test_a_key_must_name_one_execution_that_the_caller_may_see"],
    ),
)
