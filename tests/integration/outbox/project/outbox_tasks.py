"""One task of each kind."""

import os

from django import tasks as django_tasks

from timeball.client import task


@task(queue=os.environ["QUEUE"])
def double(number: int) -> int:
    return 2 * number


@django_tasks.task(queue_name=os.environ["QUEUE"])
def triple(number):
    return 3 * number
