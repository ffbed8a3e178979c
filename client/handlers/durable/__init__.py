"""What a handler sees of durable tasks. `tasks.durable` implements it."""
