"""Commands that prepare and check a cluster's files: `timeball init`, `cert` and `config`."""
