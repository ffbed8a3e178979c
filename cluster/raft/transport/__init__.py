"""Messages between peers, over authenticated TCP."""
