"""Chooses the address of the worker of `timeball dev`, and says if programs use another one."""

import logging
import os

from timeball._system.processes import export_command
from timeball.client.api.connection import ConnectionSettings, fallback_urls, parse_urls
from timeball.client.runtime.dev_ports import DEV_WORKER_VARIABLE, is_dev_cluster
from timeball.client.runtime.directory_layout import is_directory
from timeball.client.runtime.django_project import backend_options, loaded_settings

log = logging.getLogger("timeball.worker")

_FOR_DIRECTORY = "To work with that directory, run `timeball worker` and `timeball ui` instead"
_USE_DEFAULT = (
    "To use this cluster, name that address with configure(default=...), and set TIMEBALL_URLS"
)


def dev_connection(dev: ConnectionSettings, of_code: ConnectionSettings) -> ConnectionSettings:
    """Return what the worker serves: never another cluster, which may be production's.

    `of_code` is what `timeball worker` would serve. Raises ValueError.
    """
    if is_dev_cluster(of_code.urls, dev.urls):
        _report_address_of_programs(dev)
        return of_code
    # A directory is on this machine, and the programs enqueue there, so the worker follows them.
    if is_directory(of_code.urls[0]):
        log.warning(
            "this worker serves %s, which the code names, so this cluster's web UI stays empty. "
            "%s. %s",
            of_code.urls[0],
            _FOR_DIRECTORY,
            _USE_DEFAULT,
        )
        return of_code
    _report(list(of_code.urls), _USE_DEFAULT)
    return dev


def _report_address_of_programs(dev: ConnectionSettings) -> None:
    # Django's `URLS` win over the environment, so exporting a variable would not help then.
    backends = backend_options() if loaded_settings() is not None else []
    if backends and backends[0].get("URLS") is not None:
        urls = parse_urls(backends[0]["URLS"])
        remedy = _USE_DEFAULT
    elif os.environ[DEV_WORKER_VARIABLE]:  # `timeball dev` has reported that address itself
        return
    else:
        urls = fallback_urls()
        command = export_command("TIMEBALL_URLS", ",".join(dev.urls))
        remedy = f"To use this cluster, first run: {command}"
    if urls and not is_dev_cluster(urls, dev.urls):
        _report(urls, remedy)


def _report(urls: list[str], remedy: str) -> None:
    if is_directory(urls[0]):
        remedy = f"{_FOR_DIRECTORY}. {remedy}"
    log.warning(
        "your programs send their jobs to %s, so this worker does not get them, and this "
        "cluster's web UI stays empty. %s",
        ", ".join(urls),
        remedy,
    )
