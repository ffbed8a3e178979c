"""Messages of bulk actions."""
