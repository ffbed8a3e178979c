"""The rules of durable tasks: checkpoints, suspension, messages and children (decision 0043)."""
