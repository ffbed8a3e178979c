"""TLS: issuing certificates, and the `ssl` contexts of a running node.

All cryptography is done by the `cryptography` package and the standard `ssl` module.
"""
