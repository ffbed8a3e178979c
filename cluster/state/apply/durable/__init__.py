"""The tables of durable tasks: how they change, grow and end (decision 0043).

The operations that workers send are applied by `checkpoints` and `suspension`, which build on this.
"""
