"""After a restore, ids and tokens exceed the old cluster's, and its tokens are void."""

import pytest

from support.backups import backup_of, restored
from timeball.cluster.backup.restore import INDEX_GAP, BadBackup
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY
from timeball.cluster.state.schema.results import ItemResult


def continue_on(log, state):
    log.machine, log.index = state, state.applied_index


def test_restored_cluster_issues_ids_and_tokens_above_those_of_the_old_cluster(log):
    log.create()
    backup = backup_of(log.machine)
    log.index += INDEX_GAP - 3
    (old_job, _), old_token = log.claimed()
    continue_on(log, restored(backup))
    (job, _), token = log.claimed()
    assert min(job, token) > max(old_job, old_token) > INDEX_GAP * NUMBERED_PER_ENTRY


def test_ids_and_tokens_rise_again_with_each_further_restore(log):
    log.create()
    backup = backup_of(log.machine)
    continue_on(log, restored(backup))
    second_backup = backup_of(log.machine)
    _, token = log.claimed()
    for state in (restored(backup, generation=2), restored(second_backup)):
        continue_on(log, state)
        assert log.claimed()[1] > token


def test_ids_after_a_restore_stay_exactly_representable_in_json(log):
    log.create()
    backup = backup_of(log.machine)
    assert (restored(backup, 126).applied_index + INDEX_GAP) * NUMBERED_PER_ENTRY < 2**53
    with pytest.raises(BadBackup, match="exact integer in JSON"):
        restored(backup, 127)


@pytest.mark.parametrize("expired", [False, True])
def test_restore_invalidates_old_tokens_and_reruns_their_executions(log, expired):
    hold, token = log.claimed()
    if expired:
        log.expire(hold, token)
    continue_on(log, restored(backup_of(log.machine)))
    assert log.succeed(hold, token) is ItemResult.STALE
    assert log.fail(hold, token) is ItemResult.STALE
    assert log.start(hold, token) is ItemResult.STALE
    assert log.execution(hold).attempts_used == 0
    (new_token,) = log.claim(hold)
    assert log.succeed(hold, new_token) is ItemResult.ACCEPTED
