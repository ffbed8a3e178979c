"""The tasks of the Flask example. Run them with `timeball worker tasks`."""

from collections import Counter
from collections.abc import Iterator

from database import Text, app, db

from timeball import App, TaskRun, configure, current_execution, on_startup

configure(default="dir:data/jobs")  # unless TIMEBALL_URLS names another address
jobs = App("texts")


@on_startup
def create_tables() -> None:
    """Stand in for your migrations."""
    with app.app_context():
        db.create_all()


@jobs.around_run
def in_flask(_run: TaskRun) -> Iterator[None]:
    """Give each job its own `flask.g` and `db.session`, as a request has."""
    with app.app_context():
        yield


@jobs.task(queue="texts")
def count_words(text: str) -> dict[str, int]:
    """Count how often each word occurs. A retry finds its row, and adds no second one."""
    words = text.lower().split()
    db.session.merge(Text(id=current_execution().idempotency_key, words=len(words)))
    db.session.commit()
    return dict(Counter(words))
