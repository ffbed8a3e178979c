"""One task of each kind."""

import os
from importlib import import_module

import django

from timeball.client import task

django_tasks = import_module("django_tasks" if django.VERSION < (6,) else "django.tasks")


@task(queue=os.environ["QUEUE"])
def double(number: int) -> int:
    return 2 * number


@django_tasks.task(queue_name=os.environ["QUEUE"])
def triple(number):
    return 3 * number
