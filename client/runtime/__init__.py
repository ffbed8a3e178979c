"""What belongs to the current process: its logs, Django project and running execution."""
