"""A task whose replay differs, in a module that its process can import."""

import uuid

from timeball import current_execution, task


@task(run_in="process")
def plain():
    current_execution().sync.checkpoint("a", str, uuid.uuid4().hex)  # calls 'a' with
