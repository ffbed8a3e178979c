"""Interrupts a task at its soft timeout, so that it can clean up."""
