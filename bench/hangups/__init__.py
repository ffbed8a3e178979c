"""`timeball bench hangups`: checks that disconnecting pollers leave no leases behind."""
