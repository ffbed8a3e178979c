"""What durable tasks add to every execution, before it is known to make a durable call.

`ExecutionContext` and the worker's threads and tasks are built on these modules. So unlike the rest
of `durable`, they lie below `handlers`, and import neither that package nor `tasks`.
"""
