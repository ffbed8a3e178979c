"""The release of this code. `pyproject.toml` reads it from here.

The package's metadata is slow to find, and after a deploy it describes other code than this.
"""

VERSION = "0.26.0.dev0"
