"""A Flask application that enqueues tasks. Run `gunicorn --preload --workers 4 app:app`."""

from datetime import timedelta

from database import Text, app, db
from flask import abort, request
from sqlalchemy import func, select
from tasks import count_words

from timeball import NotFound, configure
from timeball.client import OutcomeUnknown, Unavailable

configure(failover_wait=timedelta(seconds=3))  # an outage of the cluster must not block the site


@app.errorhandler(Unavailable)
@app.errorhandler(OutcomeUnknown)
def cluster_is_down(_error: Exception) -> tuple[dict[str, str], int]:
    """Respond for the views that need the cluster. The others keep working."""
    return {"detail": "please try again later"}, 503


@app.get("/total")
def get_total() -> dict[str, int]:
    """Show how many words the jobs have counted."""
    return {"words": db.session.scalar(select(func.sum(Text.words))) or 0}


@app.post("/counts")
def start_count() -> tuple[dict[str, str], int]:
    """Respond as soon as the cluster in TIMEBALL_URLS has stored the job."""
    job = count_words.enqueue(request.get_data(as_text=True))
    return {"id": job.id}, 202


@app.get("/counts/<count_id>")
def get_count(count_id: str) -> tuple[dict[str, int], int]:
    """Wait up to a second for the counts; 202 means that they are still pending.

    Ids can be guessed, so all counts are public. The FastAPI example checks a job's owner.
    """
    try:
        return count_words.job(count_id).result(wait=timedelta(seconds=1)), 200
    except TimeoutError:
        return {}, 202
    except NotFound:  # also for a job of another task
        abort(404)
