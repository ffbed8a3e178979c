"""`timeball top`: the overview of a cluster, live, in a terminal."""
