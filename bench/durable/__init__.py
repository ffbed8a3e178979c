"""`timeball bench durable`: the speed of durable tasks, their cost at rest, and a fault trial."""
