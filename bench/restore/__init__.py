"""`timeball bench restore`: a backup under load, restored from three nodes to five."""
