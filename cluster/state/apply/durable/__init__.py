"""The tables of durable tasks: how they change, grow and end (decision 0043).

The rules of jobs and leases call these. `durable_operations` builds on both.
"""
