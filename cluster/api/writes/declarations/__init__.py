"""Reconciles what schedule files, crontabs and code declare (decision 0033)."""
