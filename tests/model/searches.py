"""The searches of `make model`. The head of raft.pml explains the bounds."""

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Bounds:
    nodes: int
    terms: int
    entries: int
    spares: int = 0
    wipes: int = 0
    changes: int = 0
    bootstrap: bool = False
    late_sync: bool = False


@dataclass(frozen=True)
class Search:
    """Within its bounds, both properties hold, each goal is reached, and each rule is needed."""

    bounds: Bounds
    goals: tuple[str, ...]
    rules: tuple[str, ...] = ()


SEARCHES = {
    "elections": Search(
        Bounds(nodes=3, terms=4, entries=2, late_sync=True),
        goals=("COMMIT_IN_LAST_TERM",),
        rules=(
            "ONE_VOTE_IN_A_TERM",
            "VOTE_ONLY_FOR_CURRENT_LOG",
            "OLD_LEADER_IS_REFUSED",
            "COMMIT_ONLY_OWN_TERM",
            "LEADER_COUNTS_ITSELF_ONCE_SYNCED",
        ),
    ),
    "bootstrap": Search(
        Bounds(nodes=3, terms=2, entries=2, wipes=1, bootstrap=True),
        goals=("COMMIT_IN_LAST_TERM",),
        rules=("ALL_REPORT_THE_SAME_FOUNDERS", "FOUNDER_IS_A_DISK"),
    ),
    "bootstrap-two-disks": Search(
        Bounds(nodes=3, terms=2, entries=1, wipes=2, bootstrap=True),
        goals=("COMMIT_AFTER_ALL_WIPES",),
    ),
    "readmission": Search(
        Bounds(nodes=3, terms=3, entries=4, wipes=1),
        goals=("COMMIT_BY_READMITTED_DISK",),
        rules=(
            "NEW_DISK_DOES_NOT_VOTE",
            "NEW_DISK_DOES_NOT_COMMIT",
            "JOIN_ENTRY_IS_NEW",
            "JOIN_ENTRY_IS_COMMITTED",
        ),
    ),
    "two-disks": Search(
        Bounds(nodes=3, terms=3, entries=3, wipes=2), goals=("COMMIT_BY_READMITTED_DISK",)
    ),
    "five-nodes": Search(
        Bounds(nodes=5, terms=2, entries=2, wipes=1), goals=("COMMIT_IN_LAST_TERM",)
    ),
    "removals": Search(
        Bounds(nodes=4, terms=3, entries=2, changes=2),
        goals=("COMMIT_OF_REMOVAL",),
        rules=("CHANGE_AFTER_OWN_COMMIT",),
    ),
    "changes": Search(
        Bounds(nodes=4, spares=1, terms=3, entries=3, changes=2),
        goals=("COMMIT_BY_ADDED_VOTER",),
        rules=("ONE_CHANGE_AT_A_TIME", "LEADER_NEVER_REMOVES_ITSELF"),
    ),
    "growth": Search(
        Bounds(nodes=3, spares=2, terms=3, entries=5, wipes=1, changes=2),
        goals=("COMMIT_BY_READMITTED_DISK",),
        rules=("JOIN_ENTRY_IS_HELD",),
    ),
}
