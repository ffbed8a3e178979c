"""Keeps the programs and servers of earlier releases working with this client."""
