"""`timeball bench bulk`: a large bulk cancel across a failover."""
