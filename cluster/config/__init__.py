"""The configuration of a node: one TOML file, validated and loaded into frozen settings.

`schema` declares the file's tables, `loader` reads a file into the `Settings` of `settings`, and
`validation` checks the relations between keys. docs/reference/settings.md describes every key.
"""

from timeball.cluster.config.address import Address
from timeball.cluster.config.loader import load_settings, parse_settings
from timeball.cluster.config.schema import ConfigError, LimitsSection, Process
from timeball.cluster.config.settings import DEVELOPMENT_STORE, NodeSettings, Settings, TlsFiles

__all__ = [
    "DEVELOPMENT_STORE",
    "Address",
    "ConfigError",
    "LimitsSection",
    "NodeSettings",
    "Process",
    "Settings",
    "TlsFiles",
    "load_settings",
    "parse_settings",
]
