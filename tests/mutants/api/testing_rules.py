"""Rules that keep users' tests away from real clusters, and their failures visible."""

from mutants.mutant import Mutant

RULES = (
    Mutant(
        "time-races-ahead-of-a-thread",
        "Virtual time freezes again when a thread has its response.",
        "client/testing/virtual_time.py::_OutsideWork.is_waiting",
        "not all(call.done() for call in self.calls)",
        "bool(self.calls)",
        ["test_time_passes_only_while_a_blocking_handler_waits_for_the_cluster"],
    ),
    Mutant(
        "paused-loop-counts-as-stopped",
        "A task that needs the cluster between two calls of a test waits for the next call.",
        "client/api/proxy.py::ProxyTarget.start",
        "can_wait_for(self.loop)",
        "self.loop.is_running()",
        ["test_a_task_that_calls_between_two_calls_of_the_test_waits_for_the_next"],
    ),
    Mutant(
        "test-client-is-not-redirected",
        "While a test cluster is open, no client of the application reaches a real one.",
        "client/api/base.py::BaseClient._route",
        "guards.ACTIVE and self._uses_network",
        "False",
        ["test_clients_of_the_application_use_the_test_cluster"],
    ),
    Mutant(
        "inline-failure-is-swallowed",
        "A task's failure in an inline cluster reaches the test.",
        "client/testing/inline.py::RecordingCluster.__exit__",
        "hidden is not None and error is None",
        "False",
        ["test_a_failure_that_the_application_swallows_fails_the_test"],
    ),
)
