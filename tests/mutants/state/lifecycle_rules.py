"""Rules for warnings, attempts, keys and the cancellation of durable tasks."""

from mutants.mutant import Mutant

APPLY = "cluster/state/apply"

RULES = (
    Mutant(
        "stale-annotation",
        "Only the latest lease stores progress and warnings.",
        f"{APPLY}/annotations.py::annotate",
        "not item.token or item.token != execution.token",
        "False",
        ["test_a_stale_report_stores_no_warning"],
    ),
)
