"""What the features declare fits together."""

from dataclasses import replace

import pytest

from timeball.cluster.state.machine import FEATURES
from timeball.cluster.state.snapshot import sections

OF_FEATURES = [section for feature in FEATURES for section in feature.sections]
NUMBERS = [value for value in vars(sections).values() if isinstance(value, int)]
NUMBERS += [section.number for section in OF_FEATURES]
NUMBERS.remove(sections.PACKED_JOBS)  # a feature declares it, and the writer needs its number


def test_no_two_snapshot_sections_share_a_number():
    assert sorted(NUMBERS) == sorted(set(NUMBERS))


def test_section_with_a_taken_or_oversized_number_is_refused():
    for number in [*NUMBERS, 128]:
        with pytest.raises(ValueError, match=f"number {number} is taken or out of range"):
            sections.SectionTable([*OF_FEATURES, replace(OF_FEATURES[0], number=number)])


def test_no_two_features_apply_the_same_operation():
    kinds = [kind for feature in FEATURES for kind in (*feature.rules, *feature.wrappers)]
    assert len(kinds) == len(set(kinds))
