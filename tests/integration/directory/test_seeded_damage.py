"""Whatever happens to one file, `timeball recover` saves the latest state that is left."""

import shutil
from collections import Counter

import pytest

from support.damaged_data import Past, check_recovery, damage
from support.raft_harness import virtual

OUTCOMES = ("needs no", "no later change", "Later changes", "nothing can", "may be lost")


@pytest.mark.parametrize("first_seed", range(0, 300, 50))
@virtual
async def test_recovery_of_a_random_damage_matches_the_model(tmp_path, first_seed):
    past = await Past().live(tmp_path, snapshots=first_seed // 100, is_killed=first_seed % 100 > 0)
    outcomes = Counter()
    for seed in range(first_seed, first_seed + 50):
        directory = tmp_path / f"seed-{seed}"
        report = await check_recovery(directory, past, damage(past.files, seed))
        outcomes.update(one for one in OUTCOMES if one in report)
        shutil.rmtree(directory)
    print(dict(outcomes))
    assert len(outcomes) >= 3
