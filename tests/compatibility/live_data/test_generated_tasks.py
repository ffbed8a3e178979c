"""Generated durable tasks that read live data finish, or are refused."""

from compatibility.live_data.outcomes import outcome_of


def test_generated_tasks_finish_or_are_refused_and_are_the_same_each_time(tmp_path):
    outcomes = [outcome_of(seed, tmp_path) for seed in range(8)]
    ends = {(each["state"], each["error"].partition("(")[0]) for each in outcomes}
    assert ends == {("succeeded", ""), ("dead", "CheckpointMismatch")}
    assert outcome_of(7, tmp_path) == outcomes[7]
