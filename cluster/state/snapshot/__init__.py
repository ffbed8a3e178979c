"""The snapshot format, its writer and its loader."""
