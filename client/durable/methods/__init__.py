"""Carries out each kind of durable call that a task or a script can make."""
