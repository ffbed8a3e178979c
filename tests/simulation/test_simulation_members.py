"""The simulator's plans change members, and its checker of members detects each violation."""

import pytest

from support.sim.checks.members import MembersChecker
from support.sim.faults import CHANGES
from support.sim.plans import plan
from timeball.cluster.raft.members import ClusterMember, Members

FIRST = Members.first(ClusterMember(name, (name, 1)) for name in "abc")
WITHOUT_C = FIRST.without("c", 10, 0)


def test_most_seeds_change_members_and_some_begin_with_one_node():
    changing = [one for one in map(plan, range(100)) if any(map(one.has, CHANGES))]
    assert len(changing) >= 50
    assert {one.nodes for one in changing} == {1, 2, 3, 5}


def with_d(*, votes: bool) -> Members:
    return WITHOUT_C.with_member(ClusterMember("d", ("d", 1), votes=votes), 20)


@pytest.mark.parametrize(
    ("check", "arguments", "rules"),
    [
        ("committed", ("b", WITHOUT_C), []),
        ("committed", ("b", with_d(votes=False)), []),
        ("committed", ("b", with_d(votes=True)), ["members"]),
        ("committed", ("b", FIRST.without("b", 10, 0)), ["members"]),
        ("committed", ("b", FIRST.without("b", 20, 0)), ["members"]),
        ("holds", ("b", 9, None), []),
        ("holds", ("b", 10, None), ["members"]),
        ("leads", ("c", 9), []),
        ("leads", ("c", 10), ["removed"]),
        ("stops", ("c", 0), []),
        ("stops", ("c", 11), ["removed"]),
        ("stops", ("b", 0), ["removed"]),
        ("acknowledged", ("removal", 1, lambda members: "c" not in members), []),
        ("acknowledged", ("removal", 1, lambda members: "b" not in members), ["members"]),
    ],
)
def test_members_checker_detects_each_kind_of_violation(check, arguments, rules):
    violations: list[str] = []
    checker = MembersChecker(FIRST, violations.append)
    checker.committed("a", WITHOUT_C)
    getattr(checker, check)(*arguments)
    assert [violation.partition(":")[0] for violation in violations] == rules
