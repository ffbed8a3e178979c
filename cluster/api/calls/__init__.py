"""How an endpoint is declared, and the `ApiCall` that its handler receives."""
