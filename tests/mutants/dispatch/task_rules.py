"""Task names: which claim gets a job, and what the list of workers reveals."""

from mutants.mutant import Mutant

CLAIMS = "cluster/dispatch/claims"
QUEUES = "wheel/task_queues.py"
MODEL = "test_tasks_and_tags_are_matched_as_two_plain_lists_would"

RULES = (
    Mutant(
        "task-goes-to-any-claim",
        "A claim that names tasks gets no other task.",
        f"{QUEUES}::TaskQueues._select",
        "if tasks is None or task in tasks:",
        "if True:",
        ["test_a_claim_gets_only_its_tasks_and_jobs_without_one"],
    ),
    Mutant(
        "task-order-ignores-partitions",
        "Partitions take turns across tasks.",
        f"{QUEUES}::_Selection.take",
        "self._turns[priority] = partition + 1",
        "self._turns[priority] = 0",
        ["test_tasks_are_taken_in_the_order_of_one_queue"],
    ),
    Mutant(
        "task-turns-are-shared",
        "Claims for one task do not move the round-robin position of another.",
        f"{QUEUES}::TaskQueues._select",
        "self._turns.get(tasks)",
        "next(iter(self._turns.values()), None)",
        ["test_claims_for_one_task_do_not_starve_a_partition_of_another"],
    ),
    Mutant(
        "task-left-in-a-retired-set",
        "A set of required tags stays while it has executions of other tasks.",
        "wheel/ready_sets.py::ReadySets.take",
        "if not queue.has(None):",
        "if True:",
        ["test_a_set_of_tags_keeps_the_tasks_that_a_claim_left"],
    ),
    Mutant(
        "task-arrives-unnoticed",
        "Waiting claims are matched again when a task gets its first execution.",
        "wheel/ready_sets.py::ReadySets.of",
        "(requires or task)",
        "requires",
        [MODEL],
    ),
    Mutant(
        "task-claims-share-a-line",
        "A claim does not wait behind one that has other tasks.",
        f"{CLAIMS}/waiters.py::ClaimRequest.__init__",
        "offered if tasks is None else (offered, tasks)",
        "offered",
        [MODEL],
    ),
    Mutant(
        "task-holds-a-concurrency-key",
        "An execution that no worker can run does not block the others of its key.",
        f"{CLAIMS}/key_blocked.py::KeyBlockedSet.put",
        "(job.options.task, job",
        '("", job',
        ["test_an_unknown_task_does_not_hold_a_concurrency_key"],
    ),
    Mutant(
        "task-leased-ahead-to-any-claim",
        "Lease-ahead gives a claim only its own tasks.",
        f"{CLAIMS}/lease_ahead.py::assign_to_claims",
        "if known < len(taken):",
        "if False:",
        ["test_only_known_tasks_are_leased_ahead"],
    ),
    Mutant(
        "task-changes-in-flight",
        "The state refuses a lease if the job's task has changed since the match.",
        "cluster/state/apply/leases.py::_can_run",
        "return tasks is None or not task or task in tasks",
        "return True",
        ["test_a_task_that_changes_before_the_claim_commits_is_not_leased"],
    ),
    Mutant(
        "task-named-below-level-4",
        "Below feature level 4, a task's job is created without the name.",
        "cluster/api/parsing/tasks.py::TaskNamer.accepts",
        "self._state.level >= FOURTH_LEVEL and ",
        "",
        ["test_below_level_4_tasks_run_and_keys_survive_the_raise"],
    ),
    Mutant(
        "task-fails-after-a-server-upgrade",
        "A worker that could not name its tasks releases those that it lacks.",
        "client/worker/task_filter.py::TaskFilter.is_foreign",
        "return delivery.task not in self._known",
        "return False",
        ["test_a_worker_adapts_to_an_old_server_and_to_its_upgrade"],
    ),
    Mutant(
        "workers-of-other-queues-are-listed",
        "A key that is limited to queues sees only their part of a worker.",
        "cluster/api/endpoints/workers.py::_entries",
        " if visible is None or visible(one.queue)",
        "",
        ["test_a_limited_key_sees_and_changes_only_its_queues_of_a_worker"],
    ),
    Mutant(
        "worker-registry-grows-for-ever",
        "The registry drops the least recently seen workers at its capacity.",
        "cluster/dispatch/worker_registry.py::WorkerRegistry._make_room",
        "self._weight > CAPACITY",
        "False",
        ["test_the_registry_is_bounded_and_keeps_the_latest_workers"],
    ),
)
