"""The log operations of durable tasks: checkpoints, messages, children and suspension.

They create jobs and end leases. What the rules of jobs and leases call in turn is in `durable`.
"""
