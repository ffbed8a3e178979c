"""Rules of `patched`, of waits for other jobs, and of continuing an ended run."""

from mutants.mutant import Mutant

PATCHES = "client/durable/patches.py::Patches"
WAITERS = "cluster/state/apply/durable/waiters.py"
TABLE = "cluster/history/continuations.py"
CLEANED_UP = ["test_a_cancelled_run_goes_on_without_its_cleanup_and_with_a_warning"]

RULES = (
    Mutant(
        "patch-ignores-later-calls",
        "A run that has made a call after a patch does not take it.",
        f"{PATCHES}._has_passed",
        "unmade and unmade[-1][0] > reached",
        "False",
        ["test_a_run_that_waits_directly_after_the_patch_has_passed_it"],
    ),
    Mutant(
        "patch-counts-removed-calls",
        "A stored call that precedes a patch does not show that the run has passed it.",
        f"{PATCHES}._has_passed",
        "unmade[-1][0] > reached",
        "True",
        ["test_a_call_that_a_deploy_has_removed_does_not_hide_a_later_patch"],
    ),
    Mutant(
        "patch-is-hidden-by-a-lagging-branch",
        "A branch that has got further than in any earlier run takes its patch.",
        f"{PATCHES}.note_outcome",
        "_AHEAD.set(self)",
        "pass",
        ["test_a_branch_that_lags_in_the_replay_does_not_hide_the_patch_of_another"],
    ),
    Mutant(
        "patch-answer-is-not-stored",
        "Every replay gets the same answer from a patch.",
        f"{PATCHES}.answer",
        "is_new = (name, number) in self._new",
        "is_new = False",
        ["test_each_pass_of_a_loop_keeps_its_answer_through_a_rollback"],
    ),
    Mutant(
        "patch-answer-is-lost-with-a-failure",
        "A failed attempt stores its patches together with the enqueues that followed them.",
        "client/durable/table.py::CheckpointTable.store_changes",
        "not name.startswith(PATCH)",
        "True",
        ["test_an_enqueue_before_a_failure_shows_which_code_has_passed"],
    ),
    Mutant(
        "awaited-result-ignores-the-quota",
        "The copies of a result that many jobs wait for stay within the limit of their queue.",
        f"{WAITERS}::_deliver",
        "size and not room.take_room(store, waiter, size, is_woken=True)",
        "False",
        ["test_waiters_without_room_for_a_result_get_it_later"],
    ),
    Mutant(
        "awaited-job-is-forgotten-by-a-replay",
        "A replayed dead letter waits again for the jobs that it was waiting for.",
        "cluster/state/apply/durable/replays.py::prepare",
        "waiters.wait_again(store, parent)",
        "pass",
        ["test_a_dead_waiter_gets_the_result_after_its_replay"],
    ),
    Mutant(
        "awaited-jobs-form-a-cycle",
        "The wait that closes a cycle of jobs fails.",
        "cluster/state/apply/durable/deadlocks.py::fail_deadlocked_calls",
        " or store.durable.waiters",
        "",
        ["test_the_wait_that_closes_a_cycle_fails"],
    ),
    Mutant(
        "awaited-job-gets-no-overdraft",
        "A holder of the overdraft does not keep it from the job that it waits for.",
        "cluster/state/apply/durable/overdraft.py::may_hold",
        "any(_is_awaited(store, one) for one in line)",
        "False",
        ["test_a_holder_of_the_overdraft_does_not_block_the_job_that_it_waits_for"],
    ),
    Mutant(
        "awaited-job-is-shown-to-any-key",
        "A limited key sees nothing of an awaited job in another queue.",
        "cluster/services/scope.py::ScopedCall.may_see_awaited",
        "self.may_use(awaited.queues[-1] if job is None else job.queue)",
        "True",
        [
            "test_a_limited_key_learns_nothing_through_a_wait",
            "test_a_limited_key_continues_only_within_its_queues",
        ],
    ),
    Mutant(
        "continuation-owns-the-children",
        "A continuation waits for the children of its original, and does not own them.",
        f"{WAITERS}::waiting_instead",
        "checkpoint.child is None",
        "True",
        ["test_the_new_job_gets_the_result_of_a_child_of_the_original"],
    ),
    Mutant(
        "continuation-keeps-the-cleanup",
        "A continuation lacks the checkpoints of its original's clean-up.",
        f"{TABLE}::continued_table",
        "(from_checkpoint, CLEANUP_CHECKPOINT)",
        "(from_checkpoint,)",
        CLEANED_UP,
    ),
    Mutant(
        "continuation-changes-the-key-of-a-step",
        "The step at which the original ended gets the same idempotency key again.",
        f"{TABLE}::continued_table",
        "keeps_keys=not cut",
        "keeps_keys=False",
        ["test_a_step_keeps_its_key_through_several_continuations"],
    ),
    Mutant(
        "continuation-repeats-the-keys-of-steps",
        "A step that runs again on purpose gets a new idempotency key.",
        f"{TABLE}::continued_table",
        "keeps_keys=not cut",
        "keeps_keys=True",
        ["test_a_succeeded_run_repeats_its_steps_from_a_checkpoint_with_new_keys"],
    ),
    Mutant(
        "continuation-ignores-the-quota",
        "The table of a continuation counts as new work.",
        "cluster/state/continuations.py::continue_execution",
        " + table.size",
        "",
        ["test_a_continuation_is_new_work_for_a_full_queue"],
    ),
    Mutant(
        "continuation-loses-its-version",
        "A continuation of a pinned run stays on that version.",
        "cluster/api/durable/continuations.py::_pin_of",
        "Pin(ended.version) if ended.version else None",
        "None",
        ["test_a_continuation_stays_on_its_version_unless_another_is_named"],
    ),
)
