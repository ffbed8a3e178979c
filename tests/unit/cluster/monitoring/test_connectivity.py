"""The connectivity monitor logs each outage and its end once, and never floods the log."""

import logging

import pytest

from timeball.cluster.monitoring.connectivity import (
    PERIOD_S,
    QUIET_S,
    STARTUP_S,
    ConnectivityMonitor,
)
from timeball.cluster.raft.interface import PeerStatus
from timeball.cluster.raft.members import ClusterMember, Members


class Follower:
    """Node a of three, whose view the test sets."""

    role, term = "follower", 1

    def __init__(self, caplog):
        self.caplog = caplog
        self.now_s, self.reachable, self.leader, self.quorum_seen = 0.0, "", None, False
        self.members = Members.first(ClusterMember(name, (name, 1)) for name in "abc")
        self.monitor = ConnectivityMonitor(self, lambda: self.now_s)

    def peers(self):
        return [
            PeerStatus(name, name in self.reachable, None, None) for name in self.members.names[1:]
        ]

    def sees(self, reachable, leader, seconds):
        """Hold a view for a while, and return what was logged."""
        self.reachable, self.leader, self.quorum_seen = reachable, leader, leader is not None
        self.caplog.clear()
        for _ in range(round(seconds / PERIOD_S)):
            self.monitor.check()
            self.now_s += PERIOD_S
        return [f"{each.levelname} {each.getMessage()}" for each in self.caplog.records]


@pytest.fixture
def node(caplog):
    caplog.set_level(logging.INFO)
    return Follower(caplog)


def test_normal_node_start_logs_no_connectivity_warning(node):
    assert node.sees("", None, STARTUP_S - 1) == []
    assert node.sees("bc", "b", 60) == ["INFO following node b in term 1"]


def test_a_peer_that_never_appears_is_reported_after_the_startup_period(node):
    node.sees("b", "b", STARTUP_S)
    assert node.sees("b", "b", 1) == ["WARNING peer c is unreachable"]


def test_long_peer_outage_logs_one_line_at_its_start_and_one_at_its_end(node):
    node.sees("bc", "b", 1)
    assert node.sees("b", "b", 600) == ["WARNING peer c is unreachable"]
    assert node.sees("bc", "b", 600) == ["INFO peer c is reachable again after 600.0 s"]


def test_losing_both_peers_logs_the_loss_of_quorum_and_leader(node):
    node.sees("bc", "b", 1)
    assert node.sees("", None, 5) == [
        "WARNING peer b is unreachable",
        "WARNING peer c is unreachable",
        "WARNING no quorum: 1 of 3 nodes are reachable, and 2 are needed to accept or deliver jobs",
        "WARNING no leader; the last one was node b",
    ]
    assert node.sees("c", "c", 5) == [
        "INFO peer c is reachable again after 5.0 s",
        "INFO quorum restored after 5.0 s",
        "INFO leader available again (node c) after 5.0 s",
    ]


def test_a_flapping_peer_is_logged_once_per_quiet_period(node):
    node.sees("bc", "b", 1)
    lines = []
    for _ in range(int(3 * QUIET_S)):
        lines += node.sees("b", "b", 0.5) + node.sees("bc", "b", 0.5)
    assert len(lines) == 6
    assert lines[2] == "WARNING peer c is unreachable (29 short outages were not logged)"


def test_an_outage_that_begins_in_the_quiet_period_is_logged_when_that_ends(node):
    node.sees("bc", "b", 1)
    node.sees("b", "b", 1)
    node.sees("bc", "b", 1)
    assert node.sees("b", "b", QUIET_S) == ["WARNING peer c is unreachable"]


def test_quorum_counts_only_the_current_voters(node):
    node.sees("bc", "b", 1)
    for name in "de":
        node.members = node.members.with_member(ClusterMember(name, (name, 1), votes=False), 1)
    node.members = node.members.without("c", 2, 0)
    assert node.sees("b", "b", 60) == [
        "WARNING peer d is unreachable",
        "WARNING peer e is unreachable",
    ]
