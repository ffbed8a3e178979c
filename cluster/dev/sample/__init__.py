"""The workload of `timeball dev --sample`: the background jobs of a small online shop."""
