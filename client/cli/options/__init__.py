"""Option sets and parameter types that several commands share."""
