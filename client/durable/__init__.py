"""Durable tasks: stores a handler's calls as checkpoints, suspends it, and replays it.

Each layer imports only those below it, which `make layers` checks.

    run         implements the methods that `base.async_calls` gives an `ExecutionContext`
    methods/    carries out each kind of call; start with `call_runner`
    replay/     decides when a run waits or suspends, and keeps a replay on the first run's path;
                start with `waits` and `suspender`
    record/     names, encodes and writes checkpoints and streams
    observed/   infers what a handler is doing from frames, closures and asyncio's private state
    errors      the public exceptions
    base/       what every execution has: those methods, the log of its enqueues, the tree of its
                tasks. This layer alone lies below `handlers`

No other layer may read such internals, and `observed/` must not grow. A new replay problem gets an
explicit form, like `run.timeout`, or a clear error. See decision 0043.
"""
