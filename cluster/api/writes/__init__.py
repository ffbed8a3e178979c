"""Proposes the operations of requests that need a receipt, or more than one log entry."""
