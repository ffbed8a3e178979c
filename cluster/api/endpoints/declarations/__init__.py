"""Endpoints by which code and files declare schedules, queues, named limits and tasks."""
