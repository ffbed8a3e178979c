"""A worker never exceeds its slots, and light jobs do not starve a heavy one."""

from mutants.mutant import Mutant

SLOTS = "client/worker/slots.py::Slots"
FETCHER = "client/worker/fetcher.py::Fetcher"
WAITS = ["test_tasks_that_wait_for_heavy_jobs_give_them_their_slots"]

RULES = (
    Mutant(
        "a-heavy-job-starts-in-one-slot",
        "A job starts only when its weight fits into the free slots.",
        f"{SLOTS}._pop_fitting",
        "self.busy + self.weight(lease) > self.concurrency",
        "False",
        ["test_no_worker_exceeds_its_slots_and_every_job_runs_once"],
    ),
    Mutant(
        "a-heavy-job-regains-too-few-slots",
        "A task that has given up its slots goes on only when all of them are free.",
        f"{SLOTS}._pass_slot_on",
        "self.busy - self._regaining_weight + self.next_weight() > self.concurrency",
        "False",
        ["test_a_heavy_handler_regains_its_slots_only_when_all_are_free"],
    ),
    Mutant(
        "busy-workers-pass-a-heavy-job-around",
        "A job that does not fit moves only to a worker that has room for it.",
        f"{FETCHER}._open_weighted_claim",
        "wait_ms if fitting else 0",
        "wait_ms",
        ["test_a_job_that_does_not_fit_moves_only_to_a_worker_with_room"],
    ),
    Mutant(
        "waiting-tasks-keep-a-heavy-job-out",
        "Tasks that wait give up the slots without which a leased job can never fit.",
        "client/worker/task_waits.py::TaskWaits._give_up",
        "blocks_line or ",
        "",
        WAITS,
    ),
)
