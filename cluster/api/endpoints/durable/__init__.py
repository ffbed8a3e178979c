"""Endpoints of durable tasks: checkpoints, suspensions, messages and sleeps."""
