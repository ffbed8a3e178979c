"""TLS: issuing certificates, and the `ssl` contexts of a running node.

All cryptography is done by the `cryptography` package and the standard `ssl` module.
"""

from timeball.cluster.tls.authority import create_certificates
from timeball.cluster.tls.node_tls import NodeTls

__all__ = ["NodeTls", "create_certificates"]
