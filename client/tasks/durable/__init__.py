"""The typed values of durable tasks."""
