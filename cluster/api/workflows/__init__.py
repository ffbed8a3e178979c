"""The workflow API: parsing and uploading graphs, follow-ups, views and errors."""
