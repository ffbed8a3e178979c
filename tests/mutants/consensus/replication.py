"""Mutants of replication, commit, snapshot installation and apply."""

from mutants.mutant import Mutant

COMMIT = "cluster/raft/group_commit.py"
ENGINE = "cluster/raft/core/engine.py"
FOLLOWING = "cluster/raft/core/follower.py"
LEADING = "cluster/raft/core/leader.py"
PROGRESS = "cluster/raft/core/progress.py"

LOG = (
    Mutant(
        "matching-entries-are-cut",
        "A follower keeps entries that it already holds with the same term (F7).",
        f"{FOLLOWING}::Follower._take",
        "if held == term or index <= log.base_index:",
        "if index <= log.base_index:",
        ["test_delayed_shorter_append_truncates_nothing"],
    ),
    Mutant(
        "conflicting-entries-stay",
        "A follower truncates its log at the first entry that differs from the leader's (F7).",
        f"{FOLLOWING}::Follower._take",
        "if held == term or index <= log.base_index:",
        "if held is not None or index <= log.base_index:",
        ["test_log_is_durably_truncated_at_the_first_conflicting_entry"],
    ),
    Mutant(
        "committed-entries-are-cut",
        "An entry that conflicts with a committed one halts the node (F7).",
        f"{FOLLOWING}::Follower._take",
        "if index <= engine.commit_index:",
        "if False:",
        ["test_conflict_with_a_committed_entry_halts_the_node"],
    ),
    Mutant(
        "committed-entries-are-refused-quietly",
        "A previous entry that conflicts with a committed one halts the node (F7).",
        f"{FOLLOWING}::Follower._refusal",
        "if prev <= engine.commit_index:",
        "if False:",
        ["test_conflict_with_a_committed_entry_halts_the_node"],
    ),
    Mutant(
        "place-before-is-not-compared",
        "Entries are accepted only if the previous index and term match (F7).",
        f"{FOLLOWING}::Follower._refusal",
        "if held is None or held == message.prev_term:",
        "if True:",
        ["test_divergent_tail_takes_one_probe_per_term_not_per_entry"],
    ),
    Mutant(
        "success-moves-next-back",
        "A successful reply never makes the leader resend entries (F7).",
        f"{PROGRESS}::FollowerProgress.accepted",
        "self.next = max(self.next, self.match + 1)",
        "self.next = self.match + 1",
        ["test_successful_append_reply_never_lowers_the_next_index"],
    ),
    Mutant(
        "match-falls",
        "What a follower has acknowledged in a term stays acknowledged (F7).",
        f"{PROGRESS}::FollowerProgress.accepted",
        "self.match = max(self.match, index)",
        "self.match = index",
        ["test_successful_append_reply_never_lowers_the_next_index"],
    ),
    Mutant(
        "one-member-commits",
        "An entry is committed when a majority holds it.",
        f"{LEADING}::Leadership.count",
        "durable_index])[-quorum]",
        "durable_index])[-1]",
        ["test_restarted_leader_does_not_commit_entries_that_only_it_holds"],
    ),
    Mutant(
        "entries-of-earlier-terms-are-counted",
        "A leader commits by counting only entries of its own term (C1).",
        f"{LEADING}::Leadership.count",
        "if index > engine.commit_index and engine.log.term_at(index) == engine.term:",
        "if index > engine.commit_index:",
        ["test_entries_of_earlier_terms_are_not_committed_by_counting_replicas"],
    ),
    Mutant(
        "follower-commits-what-was-not-matched",
        "A follower commits only as far as its log matches the current leader's (F11).",
        f"{FOLLOWING}::Follower._on_append",
        "engine.commit(min(message.commit_index, matched))",
        "engine.commit(min(message.commit_index, engine.last_index))",
        ["test_commit_index_never_passes_the_entries_matched_with_the_current_leader"],
    ),
    Mutant(
        "commit-index-is-restored",
        "After a restart the commit index is learned from the next leader (C1).",
        f"{ENGINE}::Engine.__init__",
        "self._set_commit_index(storage.position.index)",
        "self._set_commit_index(storage.log.last_index)",
        [
            "test_commit_index_is_not_restored_after_a_restart",
            "test_restarted_leader_does_not_commit_entries_that_only_it_holds",
        ],
    ),
    Mutant(
        "several-probes-in-flight",
        "Only one message is in flight while the leader probes a follower's log (L1).",
        f"{PROGRESS}::FollowerProgress.may_probe",
        "and not self._awaiting",
        "",
        ["test_leader_keeps_one_message_in_flight_while_probing_a_follower"],
    ),
    Mutant(
        "old-refusals-move-the-probe",
        "Only the reply to the outstanding probe moves the next probe (L1).",
        f"{PROGRESS}::FollowerProgress.refused",
        "if self.state is PROBING and reply.index != self.next - 1:",
        "if False:",
        ["test_only_the_rejection_of_the_outstanding_probe_is_acted_on"],
    ),
    Mutant(
        "probe-walks-entry-by-entry",
        "A rejection names the first entry of the conflicting term (L1).",
        f"{FOLLOWING}::Follower._refusal",
        "first = log.first_index_of_term(prev, floor=engine.commit_index)",
        "first = prev",
        ["test_divergent_tail_takes_one_probe_per_term_not_per_entry"],
    ),
    Mutant(
        "new-connection-keeps-what-was-sent",
        "On a new connection nothing counts as sent (F7).",
        f"{PROGRESS}::FollowerProgress.restart",
        "self.become_probing(next_index)",
        "pass",
        ["test_new_connection_resets_the_match_index"],
    ),
)

SNAPSHOTS = (
    Mutant(
        "older-snapshot-is-installed",
        "A snapshot that is not ahead of the state is never installed (F11).",
        f"{FOLLOWING}::Follower._already_has",
        "if message.index <= engine.applied_index:",
        "if False:",
        [
            "test_older_snapshot_is_rejected_even_after_its_position_was_compacted",
            "test_delayed_chunks_of_an_old_snapshot_install_nothing",
        ],
    ),
    Mutant(
        "snapshot-cuts-what-the-log-holds",
        "A snapshot of an entry that the log holds truncates no later entry (F11).",
        f"{FOLLOWING}::Follower._already_has",
        "return engine.log.term_at(message.index) == message.last_term",
        "return False",
        ["test_snapshot_covered_by_the_log_truncates_no_acknowledged_entry"],
    ),
    Mutant(
        "log-overtakes-a-snapshot-and-is-undone",
        "A snapshot does not undo entries that were applied while it was loading (F11).",
        f"{FOLLOWING}::Follower._is_still_needed",
        "if self._already_has(message) or engine.leadership is not None:",
        "if False:",
        ["test_snapshot_is_not_installed_if_the_log_overtakes_it_while_it_loads"],
    ),
    Mutant(
        "refused-snapshot-is-acknowledged",
        "A snapshot that does not verify is not acknowledged (F11).",
        f"{FOLLOWING}::Follower._install",
        "self._answer(peer, message, 0)",
        "self._answer(peer, message, message.size, installed=True)",
        ["test_corrupted_snapshot_is_rejected_and_not_acknowledged"],
    ),
    Mutant(
        "snapshot-of-another-place-is-installed",
        "A snapshot is installed only at its announced position (F11).",
        f"{FOLLOWING}::Follower._install",
        "if snapshot.position != SnapshotPosition(message.index, message.last_term):",
        "if False:",
        ["test_snapshot_whose_position_differs_from_the_announced_one_is_rejected"],
    ),
)

APPLICATION = (
    Mutant(
        "duties-before-the-barrier",
        "A leader is announced only when the barrier of its own term is applied (O1).",
        f"{ENGINE}::Engine.become_leader",
        "self.leadership.begin()",
        "self.leadership.begin()\n"
        "        self.leadership.announced = True\n"
        "        self._notify(lambda observer: observer.on_leadership(self.term))",
        [
            "test_leadership_is_announced_only_after_its_barrier_entry_is_applied",
            "test_new_leader_knows_every_lease_granted_by_the_killed_leader",
        ],
    ),
    Mutant(
        "end-of-a-leadership-is-not-told",
        "The end of a leadership is announced in the same loop iteration (O1).",
        f"{ENGINE}::Engine.step_down",
        "self._notify(lambda observer: observer.on_leadership(None))",
        "pass",
        ["test_end_of_leadership_is_announced_to_the_observer"],
    ),
    Mutant(
        "applied-after-the-observers",
        "The applied index advances before observers run, so nothing is applied twice (F10).",
        f"{ENGINE}::Engine._apply",
        "            self._set_applied_index(entry.index)\n"
        "            self.snapshotter.grown_bytes += len(entry.data)\n"
        "            self.snapshotter.replay_s += self.apply_s\n"
        "            self.stats.entries_applied += 1\n"
        "            for observer in self._observers:\n"
        "                observer.on_applied(entry.index, entry.term, entry.data, applied)\n",
        "            self.snapshotter.grown_bytes += len(entry.data)\n"
        "            self.snapshotter.replay_s += self.apply_s\n"
        "            self.stats.entries_applied += 1\n"
        "            for observer in self._observers:\n"
        "                observer.on_applied(entry.index, entry.term, entry.data, applied)\n"
        "            self._set_applied_index(entry.index)\n",
        ["test_exception_in_an_observer_does_not_apply_an_entry_twice"],
    ),
    Mutant(
        "what-cannot-be-applied-is-skipped",
        "An entry that the state machine cannot apply halts the node (F10).",
        f"{ENGINE}::Engine._apply",
        "if applied.halt is not None:",
        "if False:",
        ["test_unknown_operation_halts_the_node_with_the_reason"],
    ),
    Mutant(
        "verdict-goes-to-another-index",
        "A proposal gets only the result of its own entry (F12).",
        f"{COMMIT}::GroupCommit.on_applied",
        "if not self._in_flight or self._in_flight[0].index != index:",
        "if not self._in_flight:",
        ["test_proposal_is_resolved_only_by_its_own_entry_and_term"],
    ),
    Mutant(
        "verdict-of-another-term",
        "An entry of another term at the same index never resolves a proposal (F12).",
        f"{COMMIT}::GroupCommit.on_applied",
        'assert written.term == term, "another leader overwrote the log entry"',
        "pass",
        ["test_proposal_is_resolved_only_by_its_own_entry_and_term"],
    ),
    Mutant(
        "proposals-outlive-the-leadership",
        "The end of a leadership fails every proposal made during it (F12).",
        f"{COMMIT}::GroupCommit.on_leadership",
        'self._fail_all("the leadership was lost")',
        "pass",
        ["test_leadership_loss_gives_outcome_unknown_only_for_written_proposals"],
    ),
    Mutant(
        "written-is-called-not-done",
        "A proposal that was written but not applied has an unknown outcome (F12).",
        f"{COMMIT}::GroupCommit._fail_all",
        "OutcomeUnknown(reason)",
        "NotLeader(None)",
        ["test_leadership_loss_gives_outcome_unknown_only_for_written_proposals"],
    ),
    Mutant(
        "expired-proposals-are-written",
        "An expired proposal is never written, because its caller may have moved on (F12).",
        "cluster/raft/proposal_queue.py::ProposalQueue.take",
        "if proposal.waiter.done():",
        "if False:",
        ["test_cancelled_proposal_futures_do_not_affect_other_proposals"],
    ),
    Mutant(
        "heavy-operations-leave-sources-nothing",
        "Every other entry has capacity for sources, however heavy the waiting operations.",
        f"{COMMIT}::GroupCommit._reserve",
        "self._share_exceeded = in_progress_exceeds or new_exceeds",
        "pass",
        ["test_stream_of_heavy_operations_does_not_starve_sources"],
    ),
    Mutant(
        "proposals-never-expire",
        "Each proposal ends by its deadline, whatever happens to the cluster (F12).",
        f"{COMMIT}::GroupCommit._sweep",
        "late = [p for p in written.proposals if p.deadline <= now]",
        "late = []",
        ["test_each_proposal_ends_by_its_deadline"],
    ),
    Mutant(
        "log-time-of-a-new-leader-falls",
        "The leader stamps no entry with an earlier time than the last one.",
        f"{COMMIT}::GroupCommit._flush",
        "max(self._log_time_ms, self._last_log_time(), self._wall_clock_ms())",
        "self._wall_clock_ms()",
        ["test_log_time_never_falls_behind_the_state_or_an_entry_in_flight"],
    ),
    Mutant(
        "log-time-before-the-decision",
        "An entry's log time is never earlier than the time its operations were planned.",
        f"{COMMIT}::GroupCommit.submit",
        "max(self._log_time_ms, as_of_ms)",
        "self._log_time_ms",
        ["test_entry_log_time_is_never_earlier_than_the_time_an_operation_was_planned"],
    ),
    Mutant(
        "early-claim-overtakes-jobs-in-flight",
        "A job gets no early claim while earlier ones are in flight without one.",
        f"{COMMIT}::GroupCommit.submit",
        "if not would_overtake:",
        "if True:",
        ["test_a_job_gets_no_early_claim_while_earlier_ones_are_in_flight_without_one"],
    ),
)

RULES = (*LOG, *SNAPSHOTS, *APPLICATION)
