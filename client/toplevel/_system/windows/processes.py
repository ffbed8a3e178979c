"""Processes and their signals on Windows."""

import sys

if sys.platform == "win32":
    import ctypes
    import functools
    import msvcrt
    import os
    import signal
    import socket
    import subprocess
    import threading
    import time
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from contextlib import contextmanager, suppress
    from ctypes.wintypes import HANDLE
    from pathlib import Path
    from typing import Any

    from timeball._system.windows.api import INVALID_HANDLE, check, kernel

    PARENT_VARIABLE = "_TIMEBALL_PARENT"
    """The id of a process whose end is a request to stop."""
    _INFINITE = 0xFFFF_FFFF
    _EVENT_MODIFY_STATE = 2
    _SYNCHRONIZE = 0x10_0000
    _DUPLICATE_HANDLE = 0x40
    _SAME_ACCESS = 2
    _INPUT_POLL_S = 0.2
    _TICK = signal.SIGFPE
    """Windows has no signal for timers, and Python's arithmetic never raises this one."""

    def python() -> str:
        """A virtual environment's own program is a launcher, with another process id.

        It would also keep copies of the child's files open. `multiprocessing` avoids it alike.
        """
        program = Path(sys.executable or "")
        if sys.prefix == sys.base_prefix and program.name.lower().startswith("python"):
            return str(program)
        # For the Microsoft Store's Python this is an alias. Its `base_prefix` may be forbidden.
        base = Path(getattr(sys, "_base_executable", ""))
        if base.name.lower() in ("python.exe", "pythonw.exe"):
            return str(base.with_name("python.exe"))
        return str(Path(sys.base_prefix, "python.exe"))  # another program embeds Python

    def venv_variables() -> dict[str, str]:
        """Return what the launcher would set."""
        if sys.prefix == sys.base_prefix:
            return {}
        return {"__PYVENV_LAUNCHER__": str(Path(sys.prefix, "Scripts", "python.exe"))}

    def inheriting(descriptor: int) -> subprocess.STARTUPINFO:
        """Return the start-up information with which a child keeps a file open."""
        handle = msvcrt.get_osfhandle(descriptor)
        os.set_handle_inheritable(handle, True)
        return subprocess.STARTUPINFO(lpAttributeList={"handle_list": [handle]})

    def start_detached(command: Sequence[str], lock: int, **options: Any) -> None:
        """Leave the console, and the job with which an editor or a terminal kills its children.

        The child gets the lock only once it runs. If this process were killed while it creates
        the child, that would stay suspended, and keep an inherited lock for ever.
        """
        flags = subprocess.CREATE_NO_WINDOW | subprocess.CREATE_NEW_PROCESS_GROUP
        start = functools.partial(subprocess.Popen, command, stdin=subprocess.PIPE, **options)
        try:
            child = start(creationflags=flags | subprocess.CREATE_BREAKAWAY_FROM_JOB)
        except PermissionError:  # the job forbids that
            child = start(creationflags=flags)
        child.returncode = 0  # or `Popen` would warn that nobody waits for it
        assert child.stdin is not None
        with suppress(OSError), child.stdin:  # it has died, which the free lock shows
            os.write(child.stdin.fileno(), b"%d" % _copy_into(child.pid, lock))

    def _copy_into(pid: int, descriptor: int) -> int:
        """Give another process a handle of an open file, and return its number there."""
        process = kernel.OpenProcess(_DUPLICATE_HANDLE, False, pid)
        check(process)
        copy = HANDLE()
        source = (kernel.GetCurrentProcess(), msvcrt.get_osfhandle(descriptor))
        try:
            check(
                kernel.DuplicateHandle(*source, process, ctypes.byref(copy), 0, False, _SAME_ACCESS)
            )
        finally:
            kernel.CloseHandle(process)
        return copy.value or 0

    def receive_lock() -> int:
        """Return the lock of `start_detached`, or exit if the parent has died too early."""
        handle = sys.stdin.buffer.read()
        if not handle:
            os._exit(0)
        return msvcrt.open_osfhandle(int(handle), os.O_NOINHERIT)

    def start_with_sockets(
        command: Sequence[str], environment: Mapping[str, str], sockets: Sequence[socket.socket]
    ) -> subprocess.Popen[bytes]:
        """An inherited socket may be unusable, so they are shared through standard input."""
        child = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, env=environment
        )
        assert child.stdin is not None
        with child.stdin:
            for each in sockets:
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # a pair is TCP here
                child.stdin.write(each.share(child.pid))
        return child

    def inherited_sockets(count: int) -> list[int]:
        """Return the descriptors of the sockets of `start_with_sockets`."""
        shared = sys.stdin.buffer.read()
        # `socket.share` returns a structure of a fixed size, so no separator is needed.
        size = len(shared) // count
        parts = (shared[index * size : (index + 1) * size] for index in range(count))
        return [socket.fromshare(part).detach() for part in parts]

    def lower_priority() -> None:
        """Let other processes have the CPU first."""
        kernel.SetPriorityClass(kernel.GetCurrentProcess(), subprocess.BELOW_NORMAL_PRIORITY_CLASS)

    def use_precise_timers() -> None:
        """Have this process's waits end within 1 ms, in place of 15.6 ms."""
        ctypes.WinDLL("winmm").timeBeginPeriod(1)

    def _stop_event(pid: int) -> str:
        return rf"Local\timeball-stop-{pid}"

    # The cache makes this run once in a process, however many callers ask for stop signals.
    @functools.cache
    def receive_stop_requests() -> None:
        """Raise SIGTERM for each `request_stop`, and at the end of `PARENT_VARIABLE`'s process."""
        event = kernel.CreateEventW(None, False, False, _stop_event(os.getpid()))
        check(event)

        def forward_requests() -> None:
            while kernel.WaitForSingleObject(event, _INFINITE) == 0:
                signal.raise_signal(signal.SIGTERM)

        def wait_for_parent(pid: int) -> None:
            if parent := kernel.OpenProcess(_SYNCHRONIZE, False, pid):
                kernel.WaitForSingleObject(parent, _INFINITE)
            kernel.SetEvent(event)

        _in_thread(forward_requests)
        # The variable is removed, so that this process's own children do not inherit it.
        if parent_id := os.environ.pop(PARENT_VARIABLE, ""):
            _in_thread(functools.partial(wait_for_parent, int(parent_id)))

    def request_stop(pid: int) -> bool:
        """Return False if the process has not called `receive_stop_requests`."""
        event = kernel.OpenEventW(_EVENT_MODIFY_STATE, False, _stop_event(pid))
        if not event:
            return False
        kernel.SetEvent(event)
        kernel.CloseHandle(event)
        return True

    def on_end_of_input(callback: Callable[[], None]) -> None:
        """Poll in a thread. A blocked read would hang the loading of libraries that test stdin."""

        def poll() -> None:
            pipe = msvcrt.get_osfhandle(0)
            while kernel.PeekNamedPipe(pipe, None, 0, None, None, None):
                time.sleep(_INPUT_POLL_S)
            callback()

        _in_thread(poll)

    def _in_thread(work: Callable[[], None]) -> None:
        threading.Thread(target=work, name="timeball-stop", daemon=True).start()

    @contextmanager
    def cpu_limit(limit_s: float, interrupt: Callable[[], object]) -> Iterator[None]:
        """No Python thread runs while C code holds the interpreter's lock.

        So a timer of the system calls the C function that simulates a signal.
        """
        end_s = time.thread_time() + limit_s

        # The timer ticks in wall time, so each tick checks how much CPU time the thread has used.
        def on_tick(*_: object) -> None:
            nonlocal end_s
            if time.thread_time() > end_s:
                end_s = float("inf")  # the cleanup must not be interrupted too
                interrupt()

        simulate = ctypes.cast(ctypes.pythonapi.PyErr_SetInterruptEx, ctypes.c_void_p)
        every_ms = round(limit_s * 1_000 / 4)
        timer = HANDLE()
        previous = signal.signal(_TICK, on_tick)
        try:
            check(
                kernel.CreateTimerQueueTimer(
                    ctypes.byref(timer), None, simulate, _TICK.value, every_ms, every_ms, 0
                )
            )
            yield
        finally:
            if timer:
                kernel.DeleteTimerQueueTimer(None, timer, INVALID_HANDLE)  # waits for a late tick
            signal.signal(_TICK, previous or signal.SIG_DFL)
