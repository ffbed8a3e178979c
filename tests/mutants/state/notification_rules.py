"""Rules of notifications: each event is reported once, to those who may see it, and as text."""

from mutants.mutant import Mutant

STATE = "cluster/state/apply"
CLIENT = "client/notifications"
REPEAT = ["test_repeated_or_outdated_decision_creates_no_second_notification"]
PILE = ["test_undelivered_notifications_do_not_pile_up_and_go_to_a_new_receiver"]
SCOPE = ["test_rule_stays_within_the_queues_of_its_api_key"]
MAIL = ["test_names_and_errors_stay_text_in_mail_headers_and_html"]

RULES = (
    Mutant(
        "notify-applied-twice",
        "A decision that is proposed again creates no second notification.",
        "cluster/state/features/notifications.py::notify",
        "or rule.revision != operation.revision",
        "",
        REPEAT,
    ),
    Mutant(
        "notify-loses-late-events",
        "Events that come while a notification is proposed stay counted.",
        "cluster/state/features/notifications.py::notify",
        "count=rule.count - operation.count",
        "count=0",
        REPEAT,
    ),
    Mutant(
        "notify-about-notification",
        "No rule counts the death of a notification.",
        f"{STATE}/notification_counts.py::execution_ended",
        "elif has_failed(",
        "if has_failed(",
        ["test_dead_notification_notifies_nobody_but_needs_attention"],
    ),
    Mutant(
        "notify-about-job-of-notification",
        "No rule counts the death of a job that a notification's task has enqueued.",
        f"{STATE}/notification_counts.py::_count_death",
        "not _stems_from_notification(job.payload)",
        "True",
        ["test_job_that_a_notification_enqueues_notifies_nobody"],
    ),
    Mutant(
        "notify-piles-up",
        "A rule has at most one notification on its way.",
        "cluster/state/features/notifications.py::is_on_its_way",
        "job is not None and not is_idle(job)",
        "False",
        PILE,
    ),
    Mutant(
        "notify-about-own-queue",
        "A queue in which only notifications wait is not reported as stuck.",
        "cluster/background/conditions.py::ConditionObserver._queues",
        "own.get(name)",
        "Counter()",
        PILE,
    ),
    Mutant(
        "notify-before-workers-are-known",
        "A new leader judges no queue before it has heard from the workers.",
        "cluster/background/conditions.py::ConditionObserver.observe",
        ">= WORKERS_KNOWN_MS",
        ">= 0",
        ["test_new_leader_neither_raises_nor_clears_a_stuck_queue_falsely"],
    ),
    Mutant(
        "notify-beyond-scope",
        "A rule reports only what the key that put it may see.",
        "cluster/state/schema/notifications.py::RuleDefinition.sees",
        "not self.scope",
        "True",
        SCOPE,
    ),
    Mutant(
        "notify-replaces-foreign-rule",
        "A key cannot replace a rule that it may not see.",
        "cluster/state/features/notifications.py::put_rule",
        "not old.definition.is_within(definition.scope)",
        "False",
        SCOPE,
    ),
    Mutant(
        "notify-shows-sensitive",
        "An error that may quote a sensitive argument is in no notification.",
        "cluster/background/notifications.py::has_sensitive",
        "masked_payload(payload) != payload",
        "False",
        ["test_sensitive_argument_is_in_no_notification"],
    ),
    Mutant(
        "notify-subject-is-decoded",
        "A job's name is not read as an encoded word of a mail header.",
        f"{CLIENT}/formats.py::subject",
        '.replace("=?", "= ?")',
        "",
        MAIL,
    ),
    Mutant(
        "notify-slack-markup",
        "A job's error cannot mention a channel or make a link.",
        f"{CLIENT}/formats.py::_slack",
        "return escape(",
        "return (lambda line, quote: line)(",
        ["test_names_and_errors_stay_text_in_slack_markup"],
    ),
    Mutant(
        "notify-mail-unverified",
        "A login is sent only to a mail server whose certificate is valid.",
        f"{CLIENT}/mail.py::Mailer._send_some",
        "context=self._trust",
        "",
        ["test_mail_is_not_sent_without_verified_encryption_or_with_a_wrong_login"],
    ),
)
