"""Runs a function as a task, with real I/O to a model server and a virtual clock for its waits."""

from timeball.client import Discard, current_sync_client, task


def surviving(entries):
    """Return the text that a reader shows after these entries of a stream."""
    items = []
    for entry in entries:
        if isinstance(entry, Discard):
            del items[entry.keep :]
        else:
            items.append(entry)
    return "".join(items)


class Jobs:
    """The job of one test in a `RecordingCluster`."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.job = None
        self.options = {}
        """The defaults of its task."""

    def start(self, function, **options):
        """Run an async or plain function until it ends or waits. Return its state."""
        self.job = task(function, name="agent task", **self.options | options).enqueue()
        self.cluster.run_due()
        return self.job.state()

    def finish(self):
        """Let time pass for sleeps and retries, and return the result."""
        self.cluster.run_until_idle()
        assert self.job.state() == "succeeded", self.cluster.errors
        assert self.execution().warnings == ()
        return self.job.result()

    def run(self, function, **options):
        self.start(function, **options)
        return self.finish()

    def send(self, name, value):
        """Send a message, and run the task until it ends or waits again. Return its state."""
        self.job.send_message(name, value)
        self.cluster.run_due()
        return self.job.state()

    def execution(self):
        return current_sync_client().execution(self.job.execution_id)

    def checkpoints(self):
        """Return the values of the task's own calls, by name."""
        listed = current_sync_client().checkpoints(self.job.execution_id)
        return {each.name: each.value for each in listed if not each.name.startswith("$")}

    def text(self, stream="tokens"):
        return surviving(self.job.stream(stream, str, follow=False))
