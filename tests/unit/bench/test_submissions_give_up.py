"""Only a submitter that has fallen behind stops at the end of the window."""

from types import SimpleNamespace

import pytest

from timeball.bench.load.generators import submissions
from timeball.bench.load.plan import Plan
from timeball.bench.load.records import ACKNOWLEDGED


class Instant(submissions.Submissions):
    def _submit(self, batch, numbers, dues_ms, sent_ns):
        self._answered(numbers, bytes([ACKNOWLEDGED]), sent_ns)


@pytest.mark.parametrize(("woke_ms", "sent"), [(101, 100), (1_000, 0)])
async def test_jobs_of_the_last_moment_are_sent_unless_far_behind(monkeypatch, woke_ms, sent):
    monkeypatch.setattr(submissions, "time", SimpleNamespace(time_ns=lambda: woke_ms * 1_000_000))
    plan = Plan(
        urls=[],
        name="run",
        queue="q",
        total=100,
        rate=1_000,
        mode="steady",
        ahead_ms=0,
        give_up_ms=100,
        jobs_per_post=1,
        workers=1,
        executions_per_claim=1,
    )
    submitter = Instant(plan, 0, 0, 1)
    await submitter.submit_all()
    assert submitter.acknowledged == sent
