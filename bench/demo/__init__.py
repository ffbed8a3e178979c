"""`timeball demo`: a cluster under load that loses its leader, with a verified report."""
