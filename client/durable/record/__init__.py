"""What a run stores, and how it is named, encoded and written."""
