"""Imports a module once, and then runs its `main` in a forked process for each request.

Usage: `python -P fork_server.py MODULE [ARGUMENT ...]`; see `forked_nodes`. Standard input is a
socket. A request has further arguments, an environment, a directory and two descriptors: the
output file, and a socket that gets first the process id and then the exit code.
When standard input closes, the server kills the processes that still run.
"""

import contextlib
import gc
import importlib
import json
import os
import select
import signal
import socket
import sys

MAX_REQUEST_BYTES = 1 << 20


def serve():
    """Serve requests. This returns only in a new process, with its request and output file."""
    reports = {}
    exits, wakeup = socket.socketpair()
    wakeup.setblocking(False)
    signal.set_wakeup_fd(wakeup.fileno())
    signal.signal(signal.SIGCHLD, lambda *_: None)
    with socket.socket(fileno=os.dup(0)) as requests, exits, wakeup:
        while True:
            if exits in select.select([requests, exits], [], [])[0]:
                exits.recv(1024)
                report_exits(reports, os.WNOHANG)
                continue
            request, descriptors, _, _ = socket.recv_fds(requests, MAX_REQUEST_BYTES, 2)
            if not request:
                for pid in reports:
                    os.kill(pid, signal.SIGKILL)
                report_exits(reports, 0)
                os._exit(0)
            output, report = descriptors
            if (pid := os.fork()) == 0:
                signal.set_wakeup_fd(-1)
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                for each in (report, *reports.values()):
                    os.close(each)
                return json.loads(request), output
            os.close(output)
            reports[pid] = report
            send(report, pid)


def report_exits(reports, options):
    for pid in list(reports):
        has_exited, status = os.waitpid(pid, options)
        if has_exited:
            send(reports[pid], os.waitstatus_to_exitcode(status))
            os.close(reports.pop(pid))


def send(report, number):
    with contextlib.suppress(ConnectionError):  # the tests were killed
        os.write(report, b"%d" % number)


def set_up_process(request, output):
    os.setsid()
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.close(output)
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.argv = sys.argv[1:] + request["arguments"]


if __name__ == "__main__":
    gc.disable()
    module = importlib.import_module(sys.argv[1])
    gc.freeze()  # or a collection would copy the shared pages
    gc.enable()
    set_up_process(*serve())
    module.main()
