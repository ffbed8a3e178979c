"""Declared schedules agree with a model through deploys, flags, canaries and scaling to zero."""

import pytest

from support.schedule_life.deploy_stories import play


@pytest.mark.parametrize("seed", [0, 2, 3, 4, 5])
async def test_story_of_each_layout_agrees_with_the_model(seed):
    await play(seed)


@pytest.mark.parametrize("seed", range(500))
async def test_seeded_story_agrees_with_the_model(seed):
    await play(seed)
