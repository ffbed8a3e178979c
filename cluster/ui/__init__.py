"""The web UI: its static files, and the routes that serve them."""
