"""The client methods of bulk actions, and their filter."""
