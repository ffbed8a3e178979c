"""A Flask application that enqueues tasks. Run `gunicorn --preload --workers 4 app:app`."""

from flask import Flask, abort, request
from tasks import count_words

from timeball.client import InvalidRequest, NotFound, current_sync_client

app = Flask(__name__)

# The current client reads TIMEBALL_URLS, and serves all threads. After gunicorn forks, each process
# opens its own connections, even though the client has already been used here.
current_sync_client().cluster()  # refuse to start if the cluster is unreachable


@app.post("/counts")
def start_count() -> tuple[dict[str, str], int]:
    """Respond as soon as the cluster has stored the job."""
    job = count_words.enqueue(request.get_data(as_text=True))
    return {"id": job.execution_id}, 202


@app.get("/counts/<count_id>")
def get_count(count_id: str) -> tuple[dict[str, int], int]:
    """Wait up to a second for the counts; 202 means that they are still pending."""
    try:
        return count_words.get_result(count_id, wait_ms=1_000), 200
    except TimeoutError:
        return {}, 202
    except (NotFound, InvalidRequest):
        abort(404)
