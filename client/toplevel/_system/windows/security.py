"""The owner and the access list of a file on Windows. Users are named by their SID, as text."""

import sys

if sys.platform == "win32":
    import ctypes
    import errno
    import functools
    import os
    from collections.abc import Iterator
    from contextlib import ExitStack, contextmanager
    from ctypes import byref, c_void_p
    from ctypes.wintypes import BOOL, DWORD, HANDLE, LPWSTR
    from pathlib import Path

    from timeball._system.windows.api import check, error_of, kernel, security

    _SYSTEM = "S-1-5-18"
    _ADMINISTRATORS = "S-1-5-32-544"
    _EVERYONE = "S-1-1-0"
    _NO_OTHER_USER = ("S-1-3-", "S-1-15-")
    """These stand for a file's owner, and for sandboxes, whose user must have access too."""
    _FILE = 1
    _OWNER = 1
    _ACCESS_LIST = 4
    _NOT_INHERITED = 0x8000_0000
    _TOKEN_QUERY = 8
    _TOKEN_USER = 1
    _ALLOWS = 0
    _DENIES = 1
    _SID_OFFSET = 8
    """An entry of an access list has its type, flags, size and rights, and then its SID."""
    _ALREADY_EXISTS = 183

    class _Attributes(ctypes.Structure):
        """SECURITY_ATTRIBUTES."""

        _fields_ = (("size", DWORD), ("descriptor", c_void_p), ("is_inherited", BOOL))

    def owner(path: Path) -> str:
        """Return a file's owner."""
        return _read(path)[0]

    def is_own(path: Path) -> bool:
        """What a program creates that runs as administrator belongs to that group."""
        return owner(path) in _trusted()

    def is_private(directory: Path) -> bool:
        """Return whether the access list admits no other user."""
        admitted = _read(directory)[1] - _trusted()
        return all(each.startswith(_NO_OTHER_USER) for each in admitted)

    def create_private(directory: Path) -> None:
        """Create a directory together with its access list, unless it exists."""
        # A list that is set afterwards would leave a moment in which other users can enter.
        with _private_descriptor() as descriptor:
            attributes = _Attributes(ctypes.sizeof(_Attributes), descriptor, False)
            is_created = kernel.CreateDirectoryW(os.fspath(directory), byref(attributes))
            check(is_created or ctypes.get_last_error() == _ALREADY_EXISTS, directory)

    def make_private(directory: Path) -> None:
        """Replace the access list. The files in the directory inherit the new one."""
        entries = c_void_p()
        with _private_descriptor() as descriptor:
            security.GetSecurityDescriptorDacl(
                descriptor, byref(BOOL()), byref(entries), byref(BOOL())
            )
            parts = _ACCESS_LIST | _NOT_INHERITED
            if code := security.SetNamedSecurityInfoW(
                os.fspath(directory), _FILE, parts, None, None, entries, None
            ):
                raise error_of(directory, code)
            if not is_private(directory):  # Wine has added the parent's entries again
                security.SetFileSecurityW(os.fspath(directory), _ACCESS_LIST, descriptor)
        # A file system without access lists may accept the calls above and ignore them. A
        # directory's node has no API keys, so this list is its only protection.
        if not is_private(directory):
            reason = "its file system cannot keep other users out; choose a drive with NTFS"
            raise OSError(errno.ENOTSUP, reason, os.fspath(directory))

    @contextmanager
    def _private_descriptor() -> Iterator[c_void_p]:
        """Yield a security descriptor that admits only the trusted users, also to new files."""
        # "P" blocks the parent's entries, "OICI" passes ours on, and "FA" is full access.
        text = "D:P" + "".join(f"(A;OICI;FA;;;{each})" for each in sorted(_trusted()))
        descriptor = c_void_p()
        parse = security.ConvertStringSecurityDescriptorToSecurityDescriptorW
        check(parse(text, 1, byref(descriptor), None))
        try:
            yield descriptor
        finally:
            kernel.LocalFree(descriptor)

    def _read(path: Path) -> tuple[str, set[str]]:
        """Return the owner, and those whom the access list grants any right."""
        sid = c_void_p()
        entries = c_void_p()
        descriptor = c_void_p()
        results = (byref(sid), None, byref(entries), None, byref(descriptor))
        parts = _OWNER | _ACCESS_LIST
        if code := security.GetNamedSecurityInfoW(os.fspath(path), _FILE, parts, *results):
            raise error_of(path, code)
        try:
            return _text_of(sid.value) if sid else _EVERYONE, _admitted_by(entries)
        finally:
            kernel.LocalFree(descriptor)

    def _admitted_by(entries: c_void_p) -> set[str]:
        # To Windows, a missing list grants everything, whereas an empty one grants nothing.
        if not entries:
            return {_EVERYONE}
        admitted = set()
        entry = c_void_p()
        index = 0
        while security.GetAce(entries, index, byref(entry)) and entry.value:
            kind = ctypes.c_ubyte.from_address(entry.value).value
            # Other kinds of entry may have their SID elsewhere, so they count as the worst case. A
            # denial only takes rights away, so it is safe to ignore.
            if kind != _DENIES:
                admitted.add(_text_of(entry.value + _SID_OFFSET) if kind == _ALLOWS else _EVERYONE)
            index += 1
        return admitted

    @functools.cache
    def _trusted() -> frozenset[str]:
        """Return this process's user, and those who can take any file anyway."""
        token = HANDLE()
        check(security.OpenProcessToken(kernel.GetCurrentProcess(), _TOKEN_QUERY, byref(token)))
        with ExitStack() as stack:
            stack.callback(kernel.CloseHandle, token)
            user = ctypes.create_string_buffer(256)
            check(security.GetTokenInformation(token, _TOKEN_USER, user, 256, byref(DWORD())))
        return frozenset((_text_of(c_void_p.from_buffer(user).value), _SYSTEM, _ADMINISTRATORS))

    def _text_of(sid: int | None) -> str:
        text = LPWSTR()
        check(security.ConvertSidToStringSidW(sid, byref(text)))
        try:
            return text.value or ""
        finally:
            kernel.LocalFree(text)
