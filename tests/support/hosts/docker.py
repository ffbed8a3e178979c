"""Stands in for the commands `docker build` and `docker compose` that the guides use."""

import argparse
import sys
from pathlib import Path

from support.deployment.files import compose_services
from support.hosts import image
from support.hosts.containers import Container


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="docker compose")
    verbs = parser.add_subparsers(dest="verb", required=True)
    run = verbs.add_parser("run")
    run.add_argument("--rm", action="store_true", required=True)
    run.add_argument("-T", action="store_true")
    run.add_argument("--entrypoint")
    run.add_argument("service")
    run.add_argument("arguments", nargs=argparse.REMAINDER)
    up = verbs.add_parser("up")
    for flag in ("--wait", "--detach", "--no-deps"):
        up.add_argument(flag, action="store_true")
    for verb in (up, verbs.add_parser("stop"), verbs.add_parser("restart")):
        verb.add_argument("services", nargs="*")
    return parser


def compose(arguments: list[str]) -> int:
    options = _parser().parse_args(arguments)
    project = Path.cwd()
    services = compose_services(project)
    if options.verb == "run":
        container = Container(project, options.service, services[options.service])
        return container.run(options.arguments, options.entrypoint)
    names = options.services or [name for name in services if "profiles" not in services[name]]
    containers = [Container(project, name, services[name]) for name in names]
    if options.verb in ("stop", "restart"):
        for container in containers:
            container.stop()
    if options.verb in ("up", "restart"):
        for container in containers:
            container.start()
    if options.verb == "up" and options.wait:
        for container in containers:
            container.wait_until_healthy()
    return 0


if __name__ == "__main__":
    command, *arguments = sys.argv[1:]
    sys.exit({"build": image.build, "compose": compose}[command](arguments))
