"""`python -m timeball` is the `timeball` command, wherever its script is installed."""

from timeball.client.cli import main

if __name__ == "__main__":
    main(prog_name="timeball")
