"""The server: replicated state, consensus, dispatch and the REST API."""
