"""Idempotency keys: their lifetime, their scope, and the response to a duplicate."""

from mutants.mutant import Mutant

JOBS = "cluster/state/apply/jobs.py"
KEYS = "cluster/state/indexes/idempotency_keys.py"

RULES = (
    Mutant(
        "request-id-for-other-jobs",
        "A request id that is reused for other jobs is refused, not answered with the first.",
        "cluster/state/apply/jobs.py::create_jobs",
        "first.checksum not in (0, checksum)",
        "False",
        ["test_request_id_reused_for_another_job_gets_422_naming_the_first_job"],
    ),
    Mutant(
        "window-ends-a-held-key",
        "A key that is held until its job ends does not expire with a window.",
        f"{KEYS}::IdempotencyKey.holds",
        " or self.window_ms == UNTIL_ENDED",
        "",
        ["test_unique_key_is_held_until_its_job_ends_and_then_released_at_once"],
    ),
    Mutant(
        "ended-job-holds-its-key",
        "A key that is held until its job ends is released at that point.",
        "cluster/state/apply/executions.py::complete_if_idle",
        "if job.idempotency_key:",
        "if False:",
        ["test_unique_key_is_held_until_its_job_ends_and_then_released_at_once"],
    ),
    Mutant(
        "cancel-frees-the-key-of-a-running-job",
        "A cancelled job holds its key while a worker holds its execution.",
        "cluster/state/apply/executions.py::free_key_if_idle",
        "if job.idempotency_key and is_idle(job):",
        "if job.idempotency_key:",
        ["test_cancelled_job_holds_its_unique_key_until_its_worker_is_done"],
    ),
    Mutant(
        "replay-makes-a-second-holder",
        "A dead letter whose key another job has is not replayed.",
        f"{KEYS}::IdempotencyKeys.hold_again",
        "if self.find(record.name, now_ms) is not None:",
        "if False:",
        ["test_dead_letter_is_not_replayed_while_another_job_holds_its_key"],
    ),
    Mutant(
        "replay-holds-no-key",
        "A dead letter that is replayed holds its key again.",
        f"{KEYS}::IdempotencyKeys.hold_again",
        "        self.hold(record)\n",
        "",
        ["test_dead_letter_replay_reacquires_its_unique_key"],
    ),
    Mutant(
        "restart-frees-held-keys",
        "A restored state holds the keys of jobs that have not ended.",
        "cluster/state/snapshot/job_loader.py::JobLoader._hold_key",
        "keys.hold(record)",
        "pass",
        ["test_unique_key_is_held_until_its_job_ends_and_then_released_at_once"],
    ),
    Mutant(
        "restart-prefers-old-keys",
        "After a restore, a held key wins over a windowed one, and a newer record over an older.",
        f"{KEYS}::IdempotencyKeys._name",
        "if known is None or known.job < record.job:",
        "if True:",
        [
            "test_newer_record_of_a_reused_idempotency_key_wins_after_a_restart",
            "test_reacquired_unique_key_overrides_an_expired_record_after_a_restart",
        ],
    ),
    Mutant(
        "old-key-record-removes-the-new-one",
        "Removing a key's old record does not remove the record that replaced it.",
        f"{KEYS}::IdempotencyKeys._unname",
        "if shard.get(record.name) is record:",
        "if record.name in shard:",
        ["test_expired_idempotency_key_stays_in_memory_at_most_twice_its_window"],
    ),
    Mutant(
        "queue-scope-is-ignored",
        "A key with queue scope does not collide with the same key in another queue.",
        f"{KEYS}::key_name",
        "return (queue, key) if within_queue else key",
        "return key",
        ["test_queue_scoped_idempotency_key_applies_only_within_its_queue"],
    ),
    Mutant(
        "duplicates-are-never-refused",
        "A duplicate is rejected if the create asks for that.",
        f"{JOBS}::status_of_repeat",
        "if new.key_rule is not None and new.key_rule.reject:",
        "if False:",
        ["test_duplicate_is_rejected_when_the_create_asks_for_it"],
    ),
    Mutant(
        "refusals-are-remembered",
        "A request that created nothing can be retried with its id.",
        f"{JOBS}::create_jobs",
        "if any(created.status in _REMEMBERED for created in answer):",
        "if any(created.job for created in answer):",
        ["test_rejected_duplicate_can_be_retried_later_with_the_same_request_id"],
    ),
    Mutant(
        "held-keys-without-bound",
        "Keys that are held until their jobs end are bounded.",
        f"{JOBS}::create",
        "if key_rule is not None and key_rule.until_ended and not can_hold_keys(store, 1):",
        "if False:",
        ["test_unique_key_beyond_the_held_key_limit_is_rejected_as_keys_full"],
    ),
    Mutant(
        "windows-without-bound",
        "No idempotency window exceeds the cluster's maximum.",
        "cluster/state/schema/validation.py::is_valid_key_rule",
        "0 <= rule.window_ms <= max_window_ms",
        "0 <= rule.window_ms",
        ["test_idempotency_window_above_the_cluster_maximum_is_rejected"],
    ),
)
