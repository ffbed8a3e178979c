"""A real ext4 on a loop device, whose disk can refuse writes and lose power."""

import fcntl
import os
import struct
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

from support.directories import until
from support.hosts import prepare

_BYTES = 128 * 2**20
_GET_FLAGS = 0x80086601
_SET_FLAGS = 0x40086602
_IMMUTABLE = 0x10
_SHUT_DOWN = 0x8004587D
_WITHOUT_FLUSH = 2


def _run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


class Ext4:
    """Its image has no name, and its device is detached on close. So a killed test leaves none."""

    def __init__(self, mount_point: Path) -> None:
        self.path = mount_point
        with tempfile.NamedTemporaryFile(dir=prepare.RUN) as image:
            image.truncate(_BYTES)
            options = "lazy_itable_init=0,lazy_journal_init=0"
            _run("mkfs.ext4", "-q", "-b", "4096", "-E", options, image.name)
            self._image = os.dup(image.fileno())
            self._device = _run("losetup", "--find", "--show", image.name)
        self._attached = os.open(self._device, os.O_RDONLY)
        _run("losetup", "--detach", self._device)  # takes effect when its last user has gone
        mount_point.mkdir()
        self._mount()

    def close(self) -> None:
        self.refuse_writes(False)
        _run("umount", "--lazy", self.path)
        os.close(self._attached)
        os.close(self._image)

    def refuse_writes(self, refuses: bool = True) -> None:
        """Do what `chattr +i` or `chattr -i` does to the image."""
        (flags,) = struct.unpack("i", fcntl.ioctl(self._image, _GET_FLAGS, bytes(4)))
        flags = flags | _IMMUTABLE if refuses else flags & ~_IMMUTABLE
        fcntl.ioctl(self._image, _SET_FLAGS, struct.pack("i", flags))

    def has_given_up(self) -> bool:
        """Whether a write of ext4's own journal has failed. It then refuses all until a reboot."""
        try:
            (self.path / "probe").write_text("")
        except OSError:
            return True
        return False

    def cut_power(self, close_files: Callable[[], None] = lambda: None) -> None:
        """Drop the page cache and all that is not synced. Other processes must be ending."""
        root = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(root, _SHUT_DOWN, struct.pack("I", _WITHOUT_FLUSH))
        finally:
            os.close(root)
        close_files()
        unmount = ["umount", self.path]
        until(lambda: not subprocess.run(unmount, check=False, capture_output=True).returncode)
        self._mount()

    def _mount(self) -> None:
        # A periodic commit during an error would stop the file system, and hide the page cache.
        _run("mount", "-o", "commit=600", self._device, self.path)
