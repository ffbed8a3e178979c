"""Turns the options in a bucket's URL, and the provider's variables, into obstore's arguments.

A setting either takes effect or is named in a ValueError or, if it is harmless, a warning.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any

log = logging.getLogger("timeball.client")

_CLIENT_OPTIONS = frozenset({
    "allow_http", "allow_invalid_certificates", "connect_timeout", "default_content_type",
    "http1_only", "http2_keep_alive_interval", "http2_keep_alive_timeout",
    "http2_keep_alive_while_idle", "http2_max_frame_size", "http2_only", "pool_idle_timeout",
    "pool_max_idle_per_host", "proxy_ca_certificate", "proxy_excludes", "proxy_url",
    "randomize_addresses", "read_timeout", "root_certificate", "timeout", "user_agent",
})  # fmt: skip
"""obstore takes these apart from the others."""
_PREFIXES = {"s3": "aws_", "gs": "google_", "az": "azure_"}
_CLASSES = {"s3": "S3Store", "gs": "GCSStore", "az": "AzureStore"}
_S3_ENDPOINTS = ("endpoint", "endpoint_url", "endpoint_url_s3")
_ENDPOINTS = (*_S3_ENDPOINTS, "storage_endpoint", "base_url")
_AWS_CREDENTIALS = (
    *("access_key_id", "web_identity_token_file", "skip_signature"),
    *("container_credentials_relative_uri", "container_credentials_full_uri"),
)
_AWS_FILES = ("profile", "default_profile", "shared_credentials_file", "config_file")
"""The settings that select a profile. Its credentials need boto3."""
_AWS_ROUTES = ("use_dualstack_endpoint", "s3.use_dualstack_endpoint", "s3.use_accelerate_endpoint")
"""Other routes to the same bucket. A profile, which other tools share, may have them."""
_AWS_VARIANTS = ("use_fips_endpoint", "s3.endpoint_url", *_AWS_ROUTES)
"""Settings that select an endpoint which obstore does not derive."""
_OTHER_PARTITIONS = ("cn-", "eusc-", "us-iso", "eu-iso")
"""Regions that are not under amazonaws.com, where obstore would look for them."""
_IGNORE = "ignore_configured_endpoint_urls"
_UNSUPPORTED = {
    "STORAGE_EMULATOR_HOST": ("gs", ("base_url",)),
    "AZURE_STORAGE_CONNECTION_STRING": ("az", ("account_name", "storage_account_name")),
}
"""Variables that obstore ignores, each with its provider and the options that replace it."""


class BucketOptions:
    """The settings of one bucket. Raises ValueError."""

    def __init__(self, url: str, options: Mapping[str, str]) -> None:
        self._url = url
        scheme = url.partition(":")[0]
        prefix = _PREFIXES[scheme]
        variables = {k.lower(): v for k, v in os.environ.items() if k.lower().startswith(prefix)}
        self._client: dict[str, Any] = {}
        self._config: dict[str, str] = {}
        self._provider: Any = None
        given = {name.removeprefix(prefix): value for name, value in variables.items() if value}
        for name, value in options.items():
            given[short := name.lower().removeprefix(prefix)] = value
            if short in _CLIENT_OPTIONS:
                self._client[short] = value
            elif short == "endpoint_url_s3":  # obstore documents it, but takes only the variable
                self._config["endpoint"] = value
            elif (scheme, short) != ("s3", "profile"):
                # obstore has no option `profile`; `_read_aws_settings` applies that one.
                self._config[name] = value
        for variable, (provider, instead) in _UNSUPPORTED.items():
            is_set = os.environ.get(variable, "").lower() not in ("", "false")
            if provider == scheme and is_set and given.keys().isdisjoint(instead):
                # Otherwise values would silently go to another server or account than the user
                # means.
                raise ValueError(f"{variable} is not supported: add {instead[0]}=... to {url}")
        if scheme == "s3":
            self._read_aws_settings(given, {name.lower().removeprefix(prefix) for name in options})
        if any(given.get(name, "").startswith("http://") for name in _ENDPOINTS):
            # obstore refuses plain HTTP by default, but such an endpoint has asked for it.
            self._client.setdefault("allow_http", given.get("allow_http", True))
        for name in ("root_certificate", "proxy_ca_certificate"):
            if name in self._client and "-----BEGIN" not in self._client[name]:
                self._client[name] = _read_file(name, self._client[name])

    def _read_aws_settings(self, given: dict[str, str], in_url: set[str]) -> None:
        """The URL takes precedence over the variables, and those over the profile."""
        chosen = [n if n in in_url else f"AWS_{n.upper()}" for n in _AWS_FILES if n in given]
        has_endpoint = not given.keys().isdisjoint(_S3_ENDPOINTS)
        from timeball.client.store.aws_profile import read_profile  # slow to import

        # Even the default profile may name an endpoint, and without it values would go to Amazon.
        profile = read_profile(given) if chosen or in_url.isdisjoint(_S3_ENDPOINTS) else {}
        if profile is None and not has_endpoint:
            raise ValueError(f"{chosen[0]} names no profile in the AWS files: correct or unset it")
        settings = (profile or {}) | given
        ignores_urls = settings.get(_IGNORE, "").lower() == "true"
        self._check_endpoint_variables(given, in_url, ignores_urls)
        if not ignores_urls:
            endpoint = settings.get("services.s3.endpoint_url") or settings.get("endpoint_url")
            if endpoint and not has_endpoint:
                self._config["endpoint"] = given["endpoint"] = endpoint
                chosen.append("the default AWS profile")
            if "services.sts.endpoint_url" in settings and "endpoint_url_sts" not in given:
                self._config["endpoint_url_sts"] = settings["services.sts.endpoint_url"]
        if (
            chosen
            and "region" in settings
            and given.keys().isdisjoint(("region", "default_region"))
        ):
            self._config["region"] = given["region"] = settings["region"]
        if given.keys().isdisjoint(_S3_ENDPOINTS):
            self._require_standard_endpoint(given, settings)
        bundle = (settings if chosen else given).get("ca_bundle")
        if bundle and "root_certificate" not in self._client:
            self._client["root_certificate"] = _read_file(_aws_name("ca_bundle", given), bundle)
        # As in boto3, credentials in variables win over a profile that only a variable selects.
        if "profile" in in_url or (chosen and given.keys().isdisjoint(_AWS_CREDENTIALS)):
            self._use_credentials_of(given.get("profile"), chosen[0])

    def _check_endpoint_variables(
        self, given: Mapping[str, str], in_url: set[str], ignores_urls: bool
    ) -> None:
        """Refuse variables that obstore, which reads them itself, would follow wrongly."""
        for_s3 = os.environ.get("AWS_ENDPOINT_URL_S3")
        if for_s3 == "":
            raise ValueError("AWS_ENDPOINT_URL_S3 is empty: unset it")
        if options := in_url.intersection(_S3_ENDPOINTS):
            for name in options:
                if for_s3 not in (None, given[name]):
                    raise ValueError(
                        f"AWS_ENDPOINT_URL_S3 would override the option {name}: unset one"
                    )
        elif ignores_urls and (for_s3 or "endpoint_url" in given):
            raise ValueError(
                f"{_aws_name(_IGNORE, given)} is not supported for variables: unset"
                " AWS_ENDPOINT_URL and AWS_ENDPOINT_URL_S3"
            )
        elif not for_s3 and len({given[name] for name in _S3_ENDPOINTS if name in given}) > 1:
            raise ValueError("AWS_ENDPOINT and AWS_ENDPOINT_URL differ: unset one")

    def _require_standard_endpoint(
        self, given: Mapping[str, str], settings: Mapping[str, str]
    ) -> None:
        remedy = f"add endpoint=... to {self._url}"
        for name in _AWS_VARIANTS:
            if settings.get(name, "false").lower() != "false":
                problem = f"{_aws_name(name, given)} is not supported: {remedy}"
                if name in given or name not in _AWS_ROUTES:
                    raise ValueError(problem)
                # The values still reach the same bucket,
                # and the setting may be meant for another tool.
                log.warning("using the standard S3 endpoint, because %s", problem)
        region = given.get("region") or given.get("default_region", "")
        if region.startswith(_OTHER_PARTITIONS):
            raise ValueError(f"the region {region} is not under amazonaws.com: {remedy}")

    def _use_credentials_of(self, profile: str | None, setting: str) -> None:
        try:
            import botocore.session  # type: ignore[import-untyped]
            from obstore.auth.boto3 import Boto3CredentialProvider
        except ImportError:
            raise ValueError(f"{setting} requires boto3: run pip install boto3") from None
        try:
            session = botocore.session.Session(profile=profile)
            self._provider = Boto3CredentialProvider(session, ttl=timedelta(minutes=10))
        except Exception as error:  # noqa: BLE001 (botocore's errors have no common base)
            raise ValueError(f"{setting} gives no credentials: {summary(error)}") from None

    def open(self, retries: int = 0, **timeouts: timedelta) -> Any:
        """Return a store of obstore with these timeouts, unless the URL has others."""
        try:
            # `retries` defaults to 0, because `access` repeats a call within the caller's deadline.
            return self._open(self._config, timeouts | self._client, retries)
        except ValueError as error:
            # obstore's error may not name the option, so each is tried alone.
            names = [name for name in (*self._config, *self._client) if not self._accepts(name)]
            blamed = f"the option {names[0]} of {self._url}" if names else self._url
            raise ValueError(f"{blamed} is invalid: {error}") from None

    def _accepts(self, name: str) -> bool:
        """Whether the bucket opens with this option alone, or also fails without it."""

        def problem(keeps: bool) -> str:
            config = {k: v for k, v in self._config.items() if k == name and keeps}
            try:
                self._open(config, {k: v for k, v in self._client.items() if k == name and keeps})
            except ValueError as error:
                return str(error)
            return ""

        return problem(True) in ("", problem(False))

    def _open(self, config: Mapping[str, str], client: Mapping[str, Any], retries: int = 0) -> Any:
        import obstore

        kind = getattr(obstore.store, _CLASSES[self._url.partition(":")[0]])
        arguments: dict[str, Any] = {"config": dict(config), "client_options": client}
        if self._provider is not None:
            arguments["credential_provider"] = self._provider
        try:
            return kind.from_url(self._url, retry_config={"max_retries": retries}, **arguments)
        except (KeyboardInterrupt, SystemExit):
            raise
        except BaseException as error:  # noqa: BLE001 (a panic in obstore is no `Exception`)
            raise ValueError(summary(error)) from None


def _aws_name(name: str, given: Mapping[str, str]) -> str:
    return f"AWS_{name.upper()}" if name in given else f"{name} in the AWS profile"


def _read_file(setting: str, path: str) -> str:
    try:
        return Path(path).expanduser().read_text("ascii", errors="ignore")
    except OSError as error:
        raise ValueError(f"{setting} must name a PEM file: {error}") from None


def summary(error: BaseException) -> str:
    """Return an error of obstore in one line."""
    text = " ".join(str(error).partition("\n\nDebug source")[0].split())
    return text if len(text) <= 500 else text[:499] + "…"
