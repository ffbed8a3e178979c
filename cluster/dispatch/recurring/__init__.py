"""Plans the next occurrences of recurring jobs, and catches up after an outage."""
