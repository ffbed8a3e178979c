"""The life of jobs and executions, one module per family of log operations."""
