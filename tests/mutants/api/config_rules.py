"""Rules that keep the environment from silently changing a node's secret or data."""

from mutants.mutant import Mutant

RULES = (
    Mutant(
        "unset-variable-is-empty",
        "A variable that is unset or empty, and has no default, is an error.",
        "cluster/config/environment.py::Expander._replacement",
        'not value and reference["default"] is None',
        "False",
        ["test_environment_variable_without_a_usable_value_is_an_error"],
    ),
    Mutant(
        "literal-data-directory-is-abandoned",
        "A data directory that an earlier release created under a literal name stays in use.",
        "cluster/config/loader.py::_keep_literal_paths",
        "next(filter(os.path.exists, candidates), None)",
        "None",
        ["test_data_directory_that_an_earlier_release_left_unexpanded_is_still_used"],
    ),
    Mutant(
        "dev-moves-a-running-cluster",
        "`timeball dev` does not change the configuration of nodes that run.",
        "cluster/cli/dev_config.py::prepare_config",
        "_require_stopped(settings)",
        "pass",
        ["test_the_ports_of_a_running_dev_cluster_are_not_changed"],
    ),
)
