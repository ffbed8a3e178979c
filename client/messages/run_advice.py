"""What clients and nodes say when the id of one run is given in place of its schedule's."""

_FOR_ONE_RUN = {
    "cancel": "use `timeball execution cancel {}` or `Client.cancel_execution`",
    "pause": "use `timeball execution pause {}` or `Client.pause_execution`",
    "resume": "use `timeball execution resume {}` or `Client.resume_execution`",
    "run_now": "use `timeball job run-now {}` or `Client.run_now`",
    "retry": "use `timeball job retry {}` or `Client.retry_execution`",
    "replay": "use `timeball dead replay {}` or `Client.replay`",
    "purge": "use `timeball dead purge {}` or `Client.purge`",
    "erase": "use `timeball job erase {0}` or `Client.erase_jobs({0!r})`",
}
_VERBS = {"run_now": "hurry", "skip": "act on", "unskip": "act on"}
_WITHOUT_OWN_FORM = "there are `timeball execution cancel {}`, `execution pause` and `job run-now`"


def refusal_for_run(action: str, run_id: str) -> str:
    """Return the error of an action that does not go beyond the id that it was given."""
    # The id of a run is its job's id, a hyphen and a suffix.
    job_id = run_id.partition("-")[0]
    verb = _VERBS.get(action, action)
    return (
        f"{run_id} is one run of a recurring job, and this would {verb} all of them."
        f" {_advice(action, run_id)}. For all runs, pass the job's id, {job_id}"
    )


def _advice(action: str, run_id: str) -> str:
    return f"For that run alone, {_FOR_ONE_RUN.get(action, _WITHOUT_OWN_FORM).format(run_id)}"
