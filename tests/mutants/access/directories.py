"""Only the owner of a directory reaches its node."""

from mutants.mutant import Mutant

RULES = (
    Mutant(
        "directory-stays-open",
        "A node's directory is private.",
        "client/transport/directory/access.py::_make_private",
        "if users.is_private(path):",
        "if True:",
        ["test_only_a_directory_of_its_own_is_made_private"],
    ),
    Mutant(
        "directory-ui-needs-no-secret",
        "The port of `timeball ui` serves only requests with its secret.",
        "client/cli/ui_proxy.py::serving",
        "if _matches(given, secret):",
        "if True:",
        ["test_web_ui_opens_only_with_the_secret_of_its_link"],
    ),
    Mutant(
        "browser-link-works-again",
        "The link in a browser's arguments leads to the secret only once.",
        "client/cli/ui_proxy.py::Ticket.redeem",
        "        self._valid_until_s = -math.inf\n",
        "",
        ["test_ticket_is_valid_once"],
    ),
)
