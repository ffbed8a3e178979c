"""Rules of running a job again."""

from mutants.mutant import Mutant

RULES = (
    Mutant(
        "rerun-copies-an-unfinished-job",
        "A job that may still run is not copied.",
        "cluster/api/endpoints/triggers.py::_find_original",
        "job.state is JobState.ACTIVE and job.recurrence is None",
        "False",
        ["test_an_unfinished_job_or_a_step_with_inputs_is_not_copied"],
    ),
    Mutant(
        "rerun-turns-bytes-into-text",
        "A value that an edit repeats in its JSON form keeps its stored type.",
        "cluster/api/parsing/edited_payloads.py::keeping_unchanged",
        "_as_json(old) == _as_json(new)",
        "False",
        ["test_binary_values_survive_an_edit_of_their_json_form"],
    ),
)
