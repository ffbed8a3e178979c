"""Reads a profile from the AWS configuration files, which obstore ignores.

boto3 is optional, and where a value is sent must not depend on whether it is installed.
"""

from __future__ import annotations

import configparser
import os
import shlex
from collections.abc import Mapping
from pathlib import Path

_Sections = dict[tuple[str, ...], dict[str, str]]


def read_profile(given: Mapping[str, str]) -> dict[str, str] | None:
    """Return the selected profile, or None if the files have only others. Raises ValueError.

    `given` has the `AWS_` variables, in lower case and without that prefix. Nested settings get
    dotted names, such as `s3.use_accelerate_endpoint` and `services.s3.endpoint_url`.
    """
    name = given.get("profile") or given.get("default_profile", "default")
    config = _read(given.get("config_file", "~/.aws/config"))
    credentials = _read(given.get("shared_credentials_file", "~/.aws/credentials"))
    # As in boto3, the credentials file wins, and its titles lack the word "profile".
    parts = (
        config.get(("default",)) if name == "default" else None,
        config.get(("profile", name)),
        credentials.get(tuple(name.split())),
    )
    if name != "default" and (config or credentials) and all(part is None for part in parts):
        return None
    profile = {key: value for part in parts for key, value in (part or {}).items()}
    if section := profile.get("services"):
        services = config.get(("services", section))
        # Ignoring a faulty section would send values to Amazon instead of the configured server.
        if not services or "endpoint_url" in services:
            raise ValueError(
                f"the AWS profile {name} needs a section [services {section}], with each"
                " endpoint_url indented below its service"
            )
        profile |= {f"services.{key}": value for key, value in services.items()}
    return profile


def _read(path: str) -> _Sections:
    """Return a file's sections by the words of their titles. A missing file has none."""
    # Other tools share these files, so a repeated key or a stray byte must not stop the program.
    parser = configparser.RawConfigParser(strict=False)
    try:
        # `Path.expanduser` raises for a user without a home directory, as in some containers.
        file = Path(os.path.expanduser(os.path.expandvars(path)))
        parser.read_string(file.read_text("utf-8-sig", errors="replace"))
    except OSError:
        return {}
    except configparser.Error:  # the message could quote a secret key
        raise ValueError(f"{path} must be a valid AWS configuration file in UTF-8") from None
    return {_words(title): _flatten(parser[title]) for title in parser.sections()}


def _words(title: str) -> tuple[str, ...]:
    try:
        return tuple(shlex.split(title))
    except ValueError:  # an apostrophe
        return tuple(title.split())


def _flatten(section: Mapping[str, str]) -> dict[str, str]:
    settings = {}
    for name, text in section.items():
        settings[name], *nested = text.split("\n")
        for line in nested:
            key, _, value = line.partition("=")
            settings[f"{name}.{key.strip()}"] = value.strip()
    return {name: value for name, value in settings.items() if value}
