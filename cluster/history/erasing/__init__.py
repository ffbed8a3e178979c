"""Finds the records to erase and their copies, and builds the operation (decision 0054)."""
