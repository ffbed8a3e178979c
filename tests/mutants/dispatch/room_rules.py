"""Rules for work that a full queue refuses or holds back."""

from mutants.mutant import Mutant

RULES = (
    Mutant(
        "room-stall-lasts",
        "A full queue in which nothing advances lets the next job through.",
        "cluster/dispatch/last_resort.py::_check",
        "self._proposals.put(execution)",
        "pass",
        ["test_jobs_get_a_message_from_a_later_job_of_their_task"],
    ),
    Mutant(
        "room-intervals-do-not-grow",
        "Each holder lengthens the interval of the last resort.",
        "cluster/dispatch/last_resort.py::_check",
        "min(doublings, _MAX_DOUBLINGS)",
        "0",
        ["test_the_intervals_grow_across_a_change_of_the_leader"],
    ),
    Mutant(
        "room-stalled-queue-fills-the-cluster",
        "The last resort leaves room for other queues.",
        "cluster/dispatch/last_resort.py::_check",
        "not state.memory.has_room_for_debts",
        "False",
        ["test_a_stalled_queue_leaves_room_for_other_queues"],
    ),
    Mutant(
        "room-sleepers-count-as-stalled",
        "The last resort waits longer for holders that run or sleep.",
        "cluster/dispatch/last_resort.py::_check",
        "1 if is_waiting else _WORKING_FACTOR",
        "1",
        ["test_plain_jobs_run_beside_tasks_that_sleep_for_days_in_a_full_queue"],
    ),
    Mutant(
        "room-is-kept-for-an-idle-lease",
        "No room is kept for a lease that only waits.",
        "cluster/dispatch/claims/room_blocked.py::update",
        " or execution.is_idle",
        "",
        ["test_tasks_that_await_a_child_behind_an_event_end"],
    ),
    Mutant(
        "room-sibling-is-never-created",
        "A parent that is let through may call a further child.",
        "cluster/state/apply/durable/backpressure.py::refusal_of_child",
        " and not parent.table.is_let_through",
        "",
        ["test_a_child_gets_a_message_from_a_sibling_for_which_there_was_no_room"],
    ),
    Mutant(
        "room-message-is-refused-for-ever",
        "The last resort gives room to the recipient of a refused message.",
        "cluster/state/apply/durable_operations/checkpoints.py::_deliver",
        "backpressure.note_refusal(store, execution, size, is_message=True)",
        "pass",
        ["test_a_waiting_job_gets_a_large_message_although_others_hold_the_overdraft"],
    ),
    Mutant(
        "room-refused-part-is-forgotten",
        "The refusals of a part of a batch bind a delayed copy of its request.",
        "cluster/state/apply/jobs.py::_is_part",
        "bool(operation.first_part)",
        "False",
        ["test_the_original_of_a_partly_refused_batch_creates_nothing"],
    ),
    Mutant(
        "room-refusal-hides-a-lost-batch",
        "A batch is not reported as refused while a lost request may create it.",
        "client/api/batching.py::send_batch",
        "was_lost = True",
        "was_lost = False",
        ["test_a_refusal_that_does_not_bind_the_original_is_an_unknown_outcome"],
    ),
)
