"""Parses and evaluates cron expressions."""
