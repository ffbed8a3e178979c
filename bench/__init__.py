"""The demo, load tests and fault injection behind `timeball demo` and `timeball bench`."""
