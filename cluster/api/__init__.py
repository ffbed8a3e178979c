"""The REST API: the request pipeline and its endpoints."""
