"""The top-level commands by purpose, so that `timeball --help` need import none of them."""

from typing import NamedTuple


class Listed(NamedTuple):
    """A command's line in the help, and its module. One without a module is an entry point."""

    summary: str
    module: str = ""


SECTIONS = {
    "Run your tasks": {
        "dev": Listed("Run a development cluster, and a worker for your tasks."),
        "worker": Listed("Run Python tasks, a command or a URL for jobs.", "commands.run_worker"),
        "task": Listed("List the tasks of your workers, and enqueue one.", "commands.tasks"),
        "durable": Listed("Store steps, sleep and wait in a shell script.", "commands.durable"),
    },
    "Work with jobs": {
        "job": Listed("Create, inspect, update and cancel jobs.", "commands.jobs"),
        "execution": Listed("Search the runs of jobs, and read their logs.", "commands.executions"),
        "schedule": Listed("List, preview, pause and apply schedules.", "commands.schedules"),
        "workflow": Listed("Create, inspect and retry graphs of jobs.", "commands.workflows"),
        "dead": Listed("List, replay and purge failed executions.", "commands.dead_letters"),
        "parked": Listed("List runs whose replay differs, and let them go on.", "commands.parked"),
        "bulk": Listed("Follow and stop actions on many jobs.", "commands.bulk"),
        "outbox": Listed("Inspect and retry jobs in your database's outbox.", "commands.outbox"),
        "store": Listed("Fetch large values, and clean up the object store.", "commands.store"),
    },
    "Control queues, workers and deploys": {
        "queue": Listed("Inspect, pause, drain and limit queues.", "commands.queues"),
        "limits": Listed("Inspect, change and pause named limits.", "commands.named_limits"),
        "tenant": Listed("List, pause and resume tenants.", "commands.tenants"),
        "workers": Listed("List, quiet, resume and terminate workers.", "commands.workers"),
        "deploy": Listed("Check new code, and apply what it declares.", "commands.deploy"),
        "versions": Listed("List and drain app versions, and move runs.", "commands.versions"),
    },
    "Monitor": {
        "ui": Listed("Open the web UI in a browser.", "commands.ui"),
        "top": Listed("Show problems, throughput, queues and workers, live.", "top.command"),
        "stats": Listed("Show outcomes, fire lag and durations over time.", "commands.history"),
        "events": Listed("Print job, execution and admin events.", "commands.events"),
        "notify": Listed("Get mail or chat messages about problems.", "commands.notify"),
        "audit": Listed("Search and export the log of who changed what.", "commands.audit"),
    },
    "Operate a cluster": {
        "init": Listed("Write the files of a new secure cluster."),
        "server": Listed("Run one node of a cluster."),
        "cluster": Listed("Show status, pause, change nodes, and back up.", "commands.cluster"),
        "config": Listed("Check a configuration file."),
        "apikey": Listed("Create, list and revoke API keys.", "commands.api_keys"),
        "cert": Listed("Issue node certificates, and rotate their authority."),
        "grow": Listed("Move a directory's jobs to the first node of a cluster."),
        "restore": Listed("Restore a backup into a directory or a new cluster."),
        "recover": Listed("Save damaged data, or rebuild a cluster from one node."),
    },
    "Explore Timeball": {
        "demo": Listed("Run a cluster through failures, and verify the guarantees."),
        "bench": Listed("Run benchmarks and fault tests on a local cluster."),
        "openapi": Listed("Print the OpenAPI document of the HTTP API."),
    },
}
LISTED = {name: listed for section in SECTIONS.values() for name, listed in section.items()}
# A module is relative to `client.cli`, and its command is the attribute of the same name.
BUILT_IN = {name: listed.module for name, listed in LISTED.items() if listed.module}
