"""Messages of durable tasks: checkpoints, suspensions, and messages to executions."""
