"""Runs a worker. The tasks are in another module, so that their names do not start with main."""

from timeball.bench.durable.shop import main

if __name__ == "__main__":
    main()
