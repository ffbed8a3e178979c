"""What is written to the log: operations, results, limits and feature levels."""
