"""`App.run` under each test cluster."""

import pytest

from timeball import App


@pytest.mark.parametrize("fixture", ["timeball_immediate", "timeball_sync_cluster"])
def test_run_until_empty_uses_the_tests_cluster(request, fixture):
    request.getfixturevalue(fixture)
    app, done = App("shop"), []

    @app.task
    def note(number: int) -> None:
        done.append(number)

    for number in range(40):
        note.enqueue(number)
    app.run(until_empty=True)
    assert sorted(done) == list(range(40))


def test_run_without_an_end_is_refused_in_a_test(timeball_immediate):
    with pytest.raises(RuntimeError, match="pass until_empty=True"):
        App("shop").run()
