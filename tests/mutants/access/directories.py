"""Only the owner of a directory reaches its node."""

from mutants.mutant import Mutant

RULES = (
    Mutant(
        "directory-stays-open",
        "A node's directory is private.",
        "client/transport/directory/access.py::_make_private",
        "if not status.st_mode & 0o077:",
        "if True:",
        ["test_only_a_directory_of_its_own_is_made_private"],
    ),
    Mutant(
        "directory-ui-needs-no-secret",
        "The port of `timeball ui` serves only requests with its secret.",
        "client/cli/ui_proxy.py::serving",
        "secrets.compare_digest(given, secret)",
        "True",
        ["test_web_ui_opens_only_with_the_secret_of_its_link"],
    ),
)
