"""Declares the functions of Windows that Python does not offer.

pywin32 has them too, but it would have to be a dependency of every client. It has no source
distribution, so a new version of Python could not install Timeball until it has wheels.
"""

import sys

# Type checkers and tools that import every module also load this one on other systems.
if sys.platform == "win32":
    import ctypes
    import os
    from ctypes import c_void_p as pointer
    from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR
    from pathlib import Path
    from typing import Any

    INVALID_HANDLE = HANDLE(-1).value

    def _declare(library: ctypes.WinDLL, name: str, result: Any, *arguments: Any) -> None:
        function = getattr(library, name)
        # By default ctypes assumes 32-bit integers, which would cut handles and pointers.
        function.restype = result
        function.argtypes = arguments

    # `ctypes.windll` is shared with other libraries, whose declarations would replace these.
    kernel = ctypes.WinDLL("kernel32", use_last_error=True)
    _declare(kernel, "CreateFileW", HANDLE, LPCWSTR, DWORD, DWORD, pointer, DWORD, DWORD, HANDLE)
    _declare(kernel, "CreateDirectoryW", BOOL, LPCWSTR, pointer)
    _declare(kernel, "ReOpenFile", HANDLE, HANDLE, DWORD, DWORD, DWORD)
    _declare(kernel, "MoveFileExW", BOOL, LPCWSTR, LPCWSTR, DWORD)
    _declare(kernel, "LockFileEx", BOOL, HANDLE, DWORD, DWORD, DWORD, DWORD, pointer)
    _declare(kernel, "UnlockFileEx", BOOL, HANDLE, DWORD, DWORD, DWORD, pointer)
    _declare(kernel, "CloseHandle", BOOL, HANDLE)
    _declare(kernel, "DuplicateHandle", BOOL, HANDLE, HANDLE, HANDLE, pointer, DWORD, BOOL, DWORD)
    _declare(kernel, "LocalFree", pointer, pointer)
    _declare(kernel, "CreateEventW", HANDLE, pointer, BOOL, BOOL, LPCWSTR)
    _declare(kernel, "OpenEventW", HANDLE, DWORD, BOOL, LPCWSTR)
    _declare(kernel, "SetEvent", BOOL, HANDLE)
    _declare(kernel, "OpenProcess", HANDLE, DWORD, BOOL, DWORD)
    _declare(kernel, "GetCurrentProcess", HANDLE)
    _declare(kernel, "SetPriorityClass", BOOL, HANDLE, DWORD)
    _declare(kernel, "WaitForSingleObject", DWORD, HANDLE, DWORD)
    _declare(kernel, "PeekNamedPipe", BOOL, HANDLE, pointer, DWORD, pointer, pointer, pointer)
    _declare(kernel, "CreateTimerQueueTimer", BOOL, *[pointer] * 4, DWORD, DWORD, DWORD)
    _declare(kernel, "DeleteTimerQueueTimer", BOOL, HANDLE, HANDLE, HANDLE)

    security = ctypes.WinDLL("advapi32", use_last_error=True)
    _declare(security, "OpenProcessToken", BOOL, HANDLE, DWORD, pointer)
    _declare(security, "GetTokenInformation", BOOL, HANDLE, DWORD, pointer, DWORD, pointer)
    _declare(security, "ConvertSidToStringSidW", BOOL, pointer, pointer)
    _declare(security, "GetAce", BOOL, pointer, DWORD, pointer)
    _declare(security, "GetNamedSecurityInfoW", DWORD, LPCWSTR, DWORD, DWORD, *[pointer] * 5)
    _declare(security, "SetNamedSecurityInfoW", DWORD, LPCWSTR, DWORD, DWORD, *[pointer] * 4)
    _declare(security, "SetFileSecurityW", BOOL, LPCWSTR, DWORD, pointer)
    _declare(security, "GetSecurityDescriptorDacl", BOOL, *[pointer] * 4)
    _PARSE = "ConvertStringSecurityDescriptorToSecurityDescriptorW"
    _declare(security, _PARSE, BOOL, LPCWSTR, DWORD, pointer, pointer)

    def error_of(path: str | Path | None = None, code: int | None = None) -> OSError:
        """Return the exception for an error code; by default, for that of the latest call."""
        code = ctypes.get_last_error() if code is None else code
        name = None if path is None else os.fspath(path)
        # Python derives `errno` and the subclass, such as FileNotFoundError,
        # from the last argument.
        return OSError(None, ctypes.FormatError(code).rstrip(". "), name, code)

    def check(succeeded: object, path: str | Path | None = None) -> None:
        """Raise OSError if the latest call has failed."""
        if not succeeded:
            raise error_of(path)
