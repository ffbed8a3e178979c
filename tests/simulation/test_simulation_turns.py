"""Keys take turns while one of them floods the queues, and leaders die."""

import pytest
from simulation.scenarios import FLOODS


@pytest.mark.parametrize("seed", range(5))
def test_no_key_is_served_twice_while_another_waits(seed):
    assert FLOODS.violations(seed) == []
