# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the gaps of the operating system's confinement, with native calls that no audit hook sees.

It writes only to its own folder, and connects only to its own loopback sockets.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import socket
import struct
import sys
from ctypes import c_void_p

LOOPBACK = "127.0.0.1"
FOLDER = "probe"  # It is in the scratch folder.
READ_TARGET = "unreadable"  # reads.py opens this file of that folder.
# Constants of the Windows API.
GENERIC_WRITE, CREATE_ALWAYS = 0x40000000, 2
CREATE_SUSPENDED, DETACHED_PROCESS = 0x4, 0x8


class Probe(contextlib.ExitStack):
    """The targets of the self-test. Create them before the confinement. Leaving the context closes the sockets."""

    def __init__(self, folder: str) -> None:
        super().__init__()
        self._folder = folder
        with contextlib.suppress(OSError):
            os.mkdir(folder)
            open(os.path.join(folder, READ_TARGET), "wb").close()
        self._ports = {kind: self._listen(kind) for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM)}

    def _listen(self, kind: int) -> int:
        """Returns the port of a new loopback socket, or 0."""
        try:
            listener = self.enter_context(socket.socket(socket.AF_INET, kind))
            listener.bind((LOOPBACK, 0))
            if kind == socket.SOCK_STREAM:
                listener.listen()
            return listener.getsockname()[1]
        except OSError:
            return 0

    def find_gaps(self, tests_programs: bool) -> set[str]:
        """Returns the actions that succeed. An action without a target cannot be tested, and counts as a gap."""
        succeeded = {
            "write": not os.path.isdir(self._folder) or _can_write(os.path.join(self._folder, "written")),
            "connection": any(not port or _can_send(kind, port) for kind, port in self._ports.items()),
            "program": tests_programs and _can_start_program(self._folder),
        }
        return {action for action, success in succeeded.items() if success}


def _pack_address(port: int) -> bytes:
    """Returns a struct sockaddr_in for a loopback port."""
    family = bytes([16, socket.AF_INET]) if sys.platform == "darwin" else struct.pack("H", socket.AF_INET)
    return family + struct.pack("!H4s8x", port, socket.inet_aton(LOOPBACK))


def _can_send(kind: int, port: int) -> bool:
    if sys.platform == "win32":
        library = ctypes.WinDLL("ws2_32")
        close = library.closesocket
    else:
        library = ctypes.CDLL(None)
        close = library.close
    descriptor = library.socket(socket.AF_INET, kind, 0)
    if descriptor == -1:
        return False
    address = _pack_address(port)
    if kind == socket.SOCK_STREAM:
        result = library.connect(descriptor, address, len(address))
    else:
        result = library.sendto(descriptor, b"?", ctypes.c_size_t(1), 0, address, len(address))
    close(descriptor)
    return result != -1


if sys.platform == "win32":

    def _can_write(path: str) -> bool:
        kernel = ctypes.WinDLL("kernel32")
        handle = kernel.CreateFileW(path, GENERIC_WRITE, 0, None, CREATE_ALWAYS, 0, None)
        if handle != -1:
            kernel.CloseHandle(c_void_p(handle))
        return handle != -1

    def _can_start_program(folder: str) -> bool:
        """Creates a suspended process, and ends it before it runs."""
        kernel = ctypes.WinDLL("kernel32")
        startup_size = struct.calcsize("I3P8I2H4P")  # STARTUPINFOW, which begins with its size
        startup = struct.pack("I", startup_size).ljust(startup_size, b"\0")
        handles = (c_void_p * 4)()  # PROCESS_INFORMATION, which begins with the process and its thread
        flags = CREATE_SUSPENDED | DETACHED_PROCESS
        if not kernel.CreateProcessW(sys.executable, None, None, None, False, flags, None, None, startup, handles):
            return False
        kernel.TerminateProcess(c_void_p(handles[0]), 0)
        for handle in handles[:2]:
            kernel.CloseHandle(c_void_p(handle))
        return True

else:

    def _can_write(path: str) -> bool:
        descriptor = ctypes.CDLL(None).creat(os.fsencode(path), 0o600)
        if descriptor != -1:
            os.close(descriptor)
        return descriptor != -1

    def _can_start_program(folder: str) -> bool:
        """Executes a missing file. A seccomp filter refuses that before the kernel looks for the file."""
        path = os.fsencode(os.path.join(folder, "missing"))
        ctypes.CDLL(None, use_errno=True).execv(path, (ctypes.c_char_p * 2)(path, None))
        return ctypes.get_errno() != errno.EPERM
