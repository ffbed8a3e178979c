"""Random lives of one schedule: a reference model, its stories, and a driver for a real node."""
