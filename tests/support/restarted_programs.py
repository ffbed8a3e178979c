"""Python processes that a test kills and starts again."""

import os
import signal
import subprocess
import sys


class Programs:
    """Keeps a number of processes running."""

    def __init__(self, count, command, variables, log):
        self.command, self.variables, self.log = command, variables, log
        self.processes = [self.start() for _ in range(count)]

    def start(self):
        with self.log.open("ab") as log:
            command = [sys.executable, *self.command]
            return subprocess.Popen(
                command, env=os.environ | self.variables, stdout=log, stderr=log
            )

    def restart_killed(self):
        codes = [one.poll() for one in self.processes]
        assert set(codes) <= {None, 0, -signal.SIGKILL}, self.log.read_text()
        self.processes = [self.start() if one.poll() else one for one in self.processes]

    def send(self, number):
        for one in self.processes:
            one.send_signal(number)

    def kill(self):
        self.send(signal.SIGKILL)
        for one in self.processes:
            one.wait()
