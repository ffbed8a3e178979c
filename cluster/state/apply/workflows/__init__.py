"""The rules of workflows and follow-ups."""
