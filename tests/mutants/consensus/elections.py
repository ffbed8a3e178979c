"""Mutants of terms, votes, and the end of a leadership."""

from mutants.mutant import Mutant

CANDIDACY = "cluster/raft/core/candidate.py"
DISKWATCH = "cluster/raft/core/disk_monitor.py"
ELECTIONS = "cluster/raft/core/election.py"
ENGINE = "cluster/raft/core/engine.py"
FOLLOWING = "cluster/raft/core/follower.py"
LEADING = "cluster/raft/core/leader.py"

TERMS = (
    Mutant(
        "acknowledgement-of-an-older-term-counts",
        "An acknowledgement from an older term is ignored (F6).",
        f"{CANDIDACY}::Candidacy.agree_on_term",
        "            return False\n        if isinstance(message, VoteRequest):",
        '            return type(message).__name__ == "AppendReply"\n'
        "        if isinstance(message, VoteRequest):",
        [
            "test_acknowledgement_from_an_older_term_is_ignored",
            "test_acknowledgement_delayed_past_two_elections_commits_nothing",
        ],
    ),
    Mutant(
        "higher-term-is-ignored",
        "A node that sees a higher term becomes a follower in it (F6).",
        f"{CANDIDACY}::Candidacy.agree_on_term",
        "engine.step_down(message.term)",
        "pass",
        ["test_leader_steps_down_on_a_reply_with_a_higher_term"],
    ),
    Mutant(
        "lower-term-gets-no-answer",
        "A request with an older term gets a reply with the current term (F6).",
        f"{CANDIDACY}::Candidacy.agree_on_term",
        "self._answer_lower_term(peer, message)",
        "pass",
        ["test_request_with_a_lower_term_gets_a_reply_with_the_current_term"],
    ),
)

VOTES = (
    Mutant(
        "two-votes-in-one-term",
        "A node votes for one candidate in a term (F8).",
        f"{CANDIDACY}::Candidacy._on_vote_request",
        "engine.vote in (None, peer)",
        "True",
        ["test_vote_with_a_lost_reply_is_granted_again_only_to_the_same_candidate"],
    ),
    Mutant(
        "vote-is-forgotten",
        "A granted vote is kept (F8).",
        f"{CANDIDACY}::Candidacy._on_vote_request",
        "engine.save_term(engine.term, peer)",
        "pass",
        ["test_vote_in_a_term_that_began_with_a_refusal_is_granted_and_durable"],
    ),
    Mutant(
        "term-is-stored-without-its-vote",
        "A vote is stored with its term (F8).",
        "cluster/raft/storage/storage.py::Storage.save_vote",
        "term=term, vote=vote",
        "term=term, vote=None",
        [
            "test_vote_survives_a_power_loss",
            "test_voter_killed_right_after_voting_does_not_elect_a_second_leader",
        ],
    ),
    Mutant(
        "log-of-a-candidate-is-not-looked-at",
        "No node votes for a candidate whose log is behind its own (F8).",
        f"{ELECTIONS}::log_is_current",
        "return (last_term, last_index) >= (own_term, own_index)",
        "return True",
        [
            "test_candidate_with_a_shorter_log_gets_no_vote",
            "test_node_that_lacks_an_acknowledged_entry_is_not_elected",
        ],
    ),
    Mutant(
        "longer-log-of-an-older-term-wins",
        "The log with the later last term is more up to date, whatever the lengths (F8).",
        f"{ELECTIONS}::log_is_current",
        "return (last_term, last_index) >= (own_term, own_index)",
        "return last_index >= own_index",
        [
            "test_candidate_with_a_shorter_log_gets_no_vote",
            "test_longer_log_with_an_older_term_is_not_up_to_date",
        ],
    ),
    Mutant(
        "strangers-votes-count",
        "A vote from a non-member does not count (F8).",
        f"{ELECTIONS}::Ballot.grant",
        "if voter in self._voters:",
        "if True:",
        ["test_duplicate_votes_count_once_and_non_member_votes_never"],
    ),
    Mutant(
        "repeated-votes-count",
        "A member's vote counts once, however often it is received (F8).",
        f"{ELECTIONS}::Ballot.won",
        "return len(self._granted)",
        "self._heard = getattr(self, '_heard', 0) + 1\n        return self._heard",
        ["test_duplicate_votes_count_once_and_non_member_votes_never"],
    ),
    Mutant(
        "half-is-a-majority",
        "A majority is more than half of the members (F8).",
        f"{ELECTIONS}::quorum",
        "members // 2 + 1",
        "(members + 1) // 2",
        ["test_any_two_quorums_share_a_member"],
    ),
    Mutant(
        "no-pre-vote",
        "A node without a leader runs a pre-vote before it raises the term (F8).",
        f"{CANDIDACY}::Candidacy._start_pre_vote",
        "        self._count()\n        self._ask()",
        "        self._campaign()",
        ["test_partitioned_node_neither_raises_the_term_nor_deposes_the_leader"],
    ),
    Mutant(
        "leader-may-be-disturbed",
        "A node with a live leader grants no vote to replace it (F8).",
        f"{ENGINE}::Engine.has_live_leader",
        "return self.timer.hears_leader(now)",
        "return False",
        [
            "test_follower_with_a_live_leader_denies_votes_except_in_a_leadership_transfer",
            "test_node_cut_off_from_only_the_leader_does_not_depose_it",
        ],
    ),
    Mutant(
        "anyone-may-hand-over",
        "Only the leader may ask a follower to start an election at once (F8).",
        f"{CANDIDACY}::Candidacy.receive",
        "if peer == self._engine.leader and votes:",
        "if votes:",
        ["test_only_the_leader_can_request_an_immediate_election"],
    ),
    Mutant(
        "cut-off-leader-stays",
        "A leader without replies from a majority steps down (F8).",
        f"{LEADING}::Leadership.tick",
        "if not self.has_quorum(now):",
        "if False:",
        ["test_partitioned_leader_steps_down_within_two_seconds"],
    ),
    Mutant(
        "two-leaders-of-a-term-go-on",
        "A leader that meets another leader of its own term halts.",
        f"{ENGINE}::Engine.follow",
        "if self.leadership is not None:",
        "if False:",
        ["test_second_leader_in_the_same_term_halts_the_node"],
    ),
    Mutant(
        "stalled-node-stands-at-once",
        "A stalled node reads waiting messages before its election timeout counts (T1).",
        f"{ELECTIONS}::ElectionTimer.due",
        "if late and not self._excused:",
        "if False:",
        [
            "test_stalled_follower_reads_waiting_messages_before_starting_an_election",
            "test_late_election_timer_check_gets_one_extension_until_the_next_reset",
        ],
    ),
    Mutant(
        "broken-link-counts-for-long",
        "A follower with a broken link counts toward the quorum for a shorter time (F8).",
        f"{LEADING}::Leadership.has_quorum",
        "settings.leader_fallback_s if linked else settings.broken_link_max_s",
        "settings.leader_fallback_s",
        ["test_leader_with_broken_links_steps_down_as_soon_as_followers_campaign"],
    ),
)

SICK_MACHINES = (
    Mutant(
        "late-votes-are-dropped",
        "A vote counts although the election timeout has passed.",
        f"{CANDIDACY}::Candidacy._start_pre_vote",
        "self._ballot = None",
        "self.abandon()",
        ["test_vote_that_arrives_after_several_election_timeouts_still_counts"],
    ),
    Mutant(
        "pre-vote-counts-as-a-vote",
        "A pre-vote never counts in the election that is still open.",
        f"{CANDIDACY}::Candidacy.receive",
        "self._on_grant(peer, ballot)",
        "self._on_grant(peer, self._election or ballot)",
        ["test_pre_vote_and_late_vote_do_not_add_up_to_a_majority"],
    ),
    Mutant(
        "refused-candidate-takes-the-vote",
        "A new term is stored with a vote only if that vote is granted.",
        f"{CANDIDACY}::Candidacy.agree_on_term",
        "peer if self._would_vote(message) else None",
        "peer",
        ["test_vote_in_a_term_that_began_with_a_refusal_is_granted_and_durable"],
    ),
    Mutant(
        "voter-deposes-its-candidate",
        "A node that has just voted grants no pre-vote.",
        f"{CANDIDACY}::Candidacy._on_pre_vote_request",
        "and not has_just_voted",
        "",
        ["test_voter_grants_no_pre_vote_until_its_candidate_has_had_time_to_win"],
    ),
    Mutant(
        "syncing-follower-is-silent",
        "A follower responds to heartbeats during a slow sync.",
        f"{FOLLOWING}::Follower._acknowledge",
        "self._reassure(leader)",
        "pass",
        ["test_follower_responds_to_heartbeats_during_a_slow_sync_but_acknowledges_nothing"],
    ),
    Mutant(
        "low-node-never-stands",
        "A node low on disk runs for election if it blocks another node.",
        f"{CANDIDACY}::Candidacy._has_space_to_run",
        "return blocks_peer and",
        "return False and",
        ["test_node_low_on_disk_with_the_longest_log_wins_and_hands_over"],
    ),
    Mutant(
        "low-nodes-lead-in-vain-for-ever",
        "A node low on disk that has found no successor lets other nodes run.",
        f"{CANDIDACY}::Candidacy._has_space_to_run",
        "if engine.clock() < engine.disk_monitor.yields_until:",
        "if False:",
        ["test_low_nodes_that_reach_no_successor_let_slower_ones_lead"],
    ),
    Mutant(
        "split-vote-repeats",
        "After a split vote, only the better candidate runs next.",
        f"{CANDIDACY}::Candidacy._start_pre_vote",
        "if engine.clock() < self._yields_until:",
        "if False:",
        ["test_only_the_better_candidate_of_a_split_vote_runs_next"],
    ),
    Mutant(
        "low-leader-leaves-too-soon",
        "A leader low on disk stays while its successor catches up.",
        f"{DISKWATCH}::DiskMonitor._hand_over_leadership",
        "(not has_successor and",
        "(False and",
        ["test_leader_low_on_disk_stays_while_its_successor_catches_up"],
    ),
    Mutant(
        "low-leader-leaves-a-snapshot-half-sent",
        "A leader low on disk stays also if its log is committed, until a successor has it.",
        f"{DISKWATCH}::DiskMonitor._hand_over_leadership",
        "(not has_successor and",
        "(not may_leave and",
        ["test_only_node_with_room_gets_a_snapshot_from_one_leader_and_leads"],
    ),
    Mutant(
        "low-leader-waits-for-every-follower",
        "A leader low on disk that has called a successor waits for no other follower.",
        f"{DISKWATCH}::DiskMonitor._hand_over_leadership",
        "(not has_successor and",
        "(True and",
        ["test_slow_follower_does_not_delay_a_handover_to_another"],
    ),
    Mutant(
        "low-leader-is-elected-in-vain",
        "A leader that was elected while low on disk outwaits a slow successor's first write.",
        f"{DISKWATCH}::DiskMonitor._hand_over_leadership",
        "if self._was_elected_low else",
        "if False else",
        ["test_leader_elected_on_a_low_disk_waits_while_its_successor_stores_the_term"],
    ),
    Mutant(
        "leadership-goes-to-a-low-disk",
        "A leader hands over to a follower that has the disk space to lead.",
        f"{LEADING}::Leadership.hand_over",
        " and progress.has_space",
        "",
        ["test_leader_hands_over_at_once_to_the_only_follower_with_room"],
    ),
    Mutant(
        "new-leader-ends-an-installation",
        "A follower goes on loading a complete snapshot when the leader changes.",
        f"{FOLLOWING}::Follower._on_chunk",
        "if self._is_installing(message.index):",
        "if self._is_installing(message.index) and self._incoming.leader == peer:",
        ["test_installation_of_a_snapshot_outlasts_the_low_leader_that_sent_it"],
    ),
    Mutant(
        "low-leader-hands-over-too-soon",
        "A leader low on disk hands over only once a majority has its log.",
        f"{DISKWATCH}::DiskMonitor._hand_over_leadership",
        "engine.commit_index == engine.last_index and ",
        "",
        ["test_leader_low_on_disk_hands_over_only_once_a_majority_has_its_log"],
    ),
    Mutant(
        "stuck-leader-stays",
        "A follower runs for election if its leader commits nothing.",
        f"{CANDIDACY}::Candidacy.tick",
        "elif now >= self._stuck_at:",
        "elif False:",
        ["test_leader_that_owes_its_quorum_to_a_full_disk_is_replaced"],
    ),
)

RULES = (*TERMS, *VOTES, *SICK_MACHINES)
