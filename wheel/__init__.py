"""Timing data structures: a hierarchical timing wheel, time buckets and ready queues.

Nothing here uses a clock, randomness or I/O. The current time is always an argument, in epoch
milliseconds.

An execution passes through three structures. `TimeBuckets` holds every scheduled execution by its
due second. `TimingWheel` holds those due soon, to the millisecond. `ReadyQueue` holds those that
are due, in the order in which claims take them. `TaskQueues` combines one ready queue per task,
and `ReadySets` one of those per set of required worker tags.
"""

from timeball.wheel.ready_queue import PRIORITIES, ReadyQueue, partition_of, partition_of_numbers
from timeball.wheel.ready_sets import NOTHING, ReadySets
from timeball.wheel.task_queues import TaskQueues, Tasks
from timeball.wheel.time_buckets import TimeBuckets
from timeball.wheel.timing_wheel import Timer, TimingWheel

__all__ = [
    "NOTHING",
    "PRIORITIES",
    "ReadyQueue",
    "ReadySets",
    "TaskQueues",
    "Tasks",
    "TimeBuckets",
    "Timer",
    "TimingWheel",
    "partition_of",
    "partition_of_numbers",
]
