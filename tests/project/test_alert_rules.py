"""promtool runs each rule of configs/alerts.yml on a healthy cluster and on one with its fault."""

from typing import NamedTuple

import pytest
import yaml

from support.alert_rules import RULES, promtool_test

pytestmark = pytest.mark.slow

ALERTS = {
    rule["alert"]
    for group in yaml.safe_load(RULES.read_text())["groups"]
    for rule in group["rules"]
}
DAY_S = 86_400
MINUTES = 27 * 60


def on(node, metric, labels=""):
    return f'{metric}{{job="timeball",instance="{node}"{labels and "," + labels}}}'


def everywhere(metric, value, labels=""):
    return {on(node, metric, labels): value for node in "abc"}


MAIL = 'queue="mail"'
DROPPED = "timeball_archive_dead_letters_dropped_total"
MISSED = on("a", "timeball_queue_executions_total", f'{MAIL},outcome="deadline_exceeded"')
VIEW_FAILURES = "timeball_derived_view_failures_total"
LAST_BACKUP = "timeball_last_backup_timestamp_seconds"
NODE_EXPIRY = on("a", "timeball_tls_certificate_expiry_timestamp_seconds", 'certificate="node"')
KEY_WARNING = on("a", "timeball_expiry_warning", 'kind="api_key",name="shop"')
HEALTHY = {
    KEY_WARNING: 0,
    **everywhere("up", 1),
    **everywhere("timeball_raft_serving", 0),
    on("a", "timeball_raft_serving"): 1,
    **everywhere("timeball_raft_peers_connected", 2),
    **everywhere("timeball_raft_members_without_vote", 0),
    **everywhere("timeball_disk_free_bytes", 3 * 2**30),
    **everywhere("timeball_disk_low", 0),
    **everywhere("timeball_state_budget_used_ratio", 0.55),
    **everywhere("timeball_raft_snapshot_failures_total", 4),
    **everywhere("timeball_archive_degraded", 0),
    **everywhere("timeball_archive_gaps", 0),
    **everywhere(DROPPED, 0, 'cause="size"'),
    **everywhere(LAST_BACKUP, 0),
    **everywhere("timeball_tls_reload_failing", 0),
    NODE_EXPIRY: 16 * DAY_S,
    **everywhere("timeball_clock_skew_seconds", -0.4),
    **everywhere("timeball_clock_step_seconds_count", 1),
    **everywhere(VIEW_FAILURES, 1, 'view="metrics"'),
    **everywhere("timeball_log_time_ahead_seconds", -60),
    on("a", "timeball_backlog_age_seconds", MAIL): 299,
    on("a", "timeball_oldest_due_age_seconds", MAIL): 3_600,  # of a paused key
    **everywhere("timeball_paused_queue", 0, MAIL),
    **everywhere("timeball_dead_executions", 0, MAIL),
    MISSED: 0,
    **everywhere("timeball_parked_timetables", 0),
    **everywhere("timeball_zone_data_info", 1, 'version="2026a"'),
}


class Case(NamedTuple):
    """`changes` (None: the series ends) occur in minute 5; `firing` fires `after` minutes later."""

    changes: dict[str, float | None]
    after: int
    firing: str
    labels: str = ""


def gone(node):
    return {series: None for series in HEALTHY if f'instance="{node}"' in series}


def at_node(alert, metric, value, after, labels=""):
    changes = {on("b", metric, labels): value}
    return Case(changes, after, alert, 'instance="b"' + (labels and "," + labels))


OLD_BACKLOG = {on("a", "timeball_backlog_age_seconds", MAIL): 301}
CAUSE = 'cause="no_worker"'
STUCK = {
    on("a", "timeball_stuck_age_seconds", f"{MAIL},{CAUSE}"): 61,
    on("a", "timeball_stuck_cause_info", f'{CAUSE},severity="critical",remedy="Start one"'): 1,
}
PAUSED = everywhere("timeball_paused_queue", 1, MAIL)
B_IS_DOWN = {**everywhere("timeball_raft_peers_connected", 1), **gone("b"), on("b", "up"): 0}
ALL_DOWN = {**dict.fromkeys(HEALTHY), **everywhere("up", 0)}
CASES = [
    Case({on("a", "timeball_raft_serving"): 0}, 1, "TimeballNoLeader"),
    Case(ALL_DOWN, 1, "TimeballNoLeader"),
    Case(dict.fromkeys(HEALTHY), 5, "TimeballNotScraped"),
    Case(B_IS_DOWN, 2, "TimeballNodeDown", 'instance="b"'),
    at_node("TimeballPeerUnreachable", "timeball_raft_peers_connected", 1, 2),
    Case({on("b", "timeball_raft_members_without_vote"): 1}, 30, "TimeballMemberWithoutVote"),
    at_node("TimeballDiskSpaceLow", "timeball_disk_free_bytes", 2**31 - 1, 5),
    at_node("TimeballDiskSpaceCritical", "timeball_disk_low", 1, 1),
    Case(everywhere("timeball_state_budget_used_ratio", 0.6), 1, "TimeballMemoryBudgetLow"),
    at_node("TimeballSnapshotsFailing", "timeball_raft_snapshot_failures_total", 5, 0),
    at_node("TimeballArchiveDegraded", "timeball_archive_degraded", 1, 10),
    at_node("TimeballArchiveDegraded", "timeball_archive_gaps", 1, 10),
    at_node("TimeballArchiveFilling", "timeball_archive_kept_ratio", 0.6, 0),
    at_node("TimeballDeadLettersDropped", DROPPED, 1, 0, 'cause="size"'),
    Case(
        everywhere(LAST_BACKUP, 270) | {on("c", LAST_BACKUP): 1}, 26 * 60 + 10, "TimeballBackupOld"
    ),
    Case({KEY_WARNING: 1}, 5, "TimeballApiKeyExpiring", 'name="shop"'),
    Case(
        {NODE_EXPIRY: 14 * DAY_S},
        0,
        "TimeballCertificateExpiring",
        'instance="a",certificate="node"',
    ),
    at_node("TimeballCertificateReloadFailing", "timeball_tls_reload_failing", 1, 5),
    at_node("TimeballClockSkewed", "timeball_clock_skew_seconds", -0.6, 1),
    at_node("TimeballClockSkewed", "timeball_peer_clock_skew_seconds", 0.6, 1, 'peer="c"'),
    at_node("TimeballClockStepped", "timeball_clock_step_seconds_count", 2, 0),
    at_node("TimeballDerivedViewFailed", VIEW_FAILURES, 2, 0, 'view="metrics"'),
    at_node("TimeballLogTimeAhead", "timeball_log_time_ahead_seconds", 3, 1),
    Case(STUCK, 4, "TimeballQueueStuck", f'{MAIL},{CAUSE},remedy="Start one"'),
    Case(OLD_BACKLOG, 5, "TimeballBacklogOld", MAIL),
    Case(everywhere("timeball_dead_executions", 2, MAIL), 1, "TimeballDeadLetters", MAIL),
    Case({MISSED: 1}, 0, "TimeballDeadlinesExceeded", MAIL),
    Case(everywhere("timeball_cluster_paused", 1), 24 * 60, "TimeballClusterPaused"),
    Case(PAUSED, 24 * 60, "TimeballQueuePaused", MAIL),
    Case(everywhere("timeball_parked_timetables", 1), 0, "TimeballTimetableParked"),
    Case(
        {on("a", "timeball_unhealthy_schedule", 'schedule="digest",health="blocked"'): 1},
        10,
        "TimeballScheduleUnhealthy",
        'schedule="digest"',
    ),
    Case({on("b", "timeball_zone_data_info", 'version="2026b"'): 1}, 60, "TimeballZoneDataDiffers"),
]


def input_series(changes, minutes):
    def values(series):
        before = f"{HEALTHY[series]}x4" if series in HEALTHY else "_x5"
        value = changes.get(series, HEALTHY.get(series))
        return f"{before} stale" if value is None else f"{before} {value}x{minutes}"

    return [{"series": series, "values": values(series)} for series in {**HEALTHY, **changes}]


def expect_firing(minute, *label_sets):
    """Exactly these alerts are firing, and no other."""
    return {
        "expr": 'count without (severity, alertstate) (ALERTS{alertstate="firing"})',
        "eval_time": f"{minute}m",
        "exp_samples": [{"labels": labels, "value": 1} for labels in label_sets],
    }


def test_every_alert_rule_has_a_test_case():
    assert {case.firing for case in CASES} == ALERTS


def test_a_healthy_cluster_raises_no_alert(tmp_path):
    promtool_test(tmp_path, input_series({}, MINUTES), [expect_firing(10), expect_firing(MINUTES)])


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.firing)
def test_each_fault_raises_only_its_own_alert_and_on_time(tmp_path, case):
    minute = 5 + case.after
    job = "" if case.firing == "TimeballNotScraped" else 'job="timeball",'
    labels = f'{{alertname="{case.firing}",{job}{case.labels}}}'
    expectations = [expect_firing(minute - 1), expect_firing(minute, labels)]
    promtool_test(tmp_path, input_series(case.changes, minute), expectations)
