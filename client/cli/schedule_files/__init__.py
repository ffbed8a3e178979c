"""Schedule files and crontabs: reading, writing, and applying them to a cluster."""
