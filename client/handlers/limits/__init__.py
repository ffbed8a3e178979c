"""What a task sets for its own function: the errors to retry, and a soft time limit."""
