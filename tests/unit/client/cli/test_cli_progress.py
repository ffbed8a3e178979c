"""How the command line shows a job's progress."""

import pytest

from timeball.client.cli.execution_views import format_progress


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (40, "[####......] 40%"),
        (100, "[##########] 100%"),
        ("1/2", "[#####.....] 1 of 2"),
        ({"done": 3, "total": 10, "file": "a"}, '[###.......] 3 of 10 {"file":"a"}'),
        ({"done": 0, "total": 0}, '{"done":0,"total":0}'),
        ({"rows": 5}, '{"rows":5}'),
        (12_000, "12000"),
        (True, "true"),
    ],
)
def test_progress_is_a_bar_only_if_it_tells_how_much_is_done(value, expected):
    assert format_progress(value) == expected
