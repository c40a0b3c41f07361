# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""An audit hook that denies the side effects of Python code on every system, and describes them."""

from __future__ import annotations

import fnmatch
import functools
import os
import re
import socket
import sys
import threading
import traceback
import urllib.parse
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Any, NoReturn

from . import compilers, linux

WRITING_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_APPEND
WINDOWS_WRITING_RIGHTS = 0x50010006  # GENERIC_WRITE, GENERIC_ALL, DELETE, FILE_APPEND_DATA and FILE_WRITE_DATA
# The null device of Windows, and a folder that tempfile appears to open when it creates a file there.
WRITABLE_PATHS = ("\\\\.\\nul", "nul", linux.SHARED_MEMORY)

# Libraries call these standard modules to ask about the system. They start a program, and handle its failure.
PROBING_MODULES = frozenset({"platform", "ctypes.util", "uuid"})

COMPILER_EVENTS = ("subprocess.Popen", "os.posix_spawn", "os.system", "_winapi.CreateProcess")

_latest = threading.local()


class Denied(PermissionError):
    """An action that the confinement forbids. The text completes "the node ...".

    It has no errno, because libraries on Windows take EACCES for a locked file and retry.
    """


def take_denial() -> str:
    """Returns and clears the text of the calling thread's latest denial, or "".

    Packs often catch Denied and raise another error. Libraries also catch it and continue.
    """
    return vars(_latest).pop("text", "")


class ExemptFiles:
    """Single files that stay readable in hidden folders.

    An example is a model that ComfyUI has saved in its output folder.
    """

    def __init__(self) -> None:
        self._paths: set[str] = set()

    def add(self, paths: Iterable[str]) -> None:
        self._paths.update(map(_resolve, paths))

    def __contains__(self, path: object) -> bool:
        return _resolve(str(path)) in self._paths


def install_hook(
    writable: Sequence[str],
    hidden_files: Sequence[str],
    exempt: Container[str],
    has_compilers: bool,
    system_denies_writes: bool,
) -> None:
    """Installs the hook until the process ends. The writable folders must be real paths."""
    files = _Files(writable, hidden_files, exempt, system_denies_writes)
    checks = {**files.list_checks(), **_PROGRAM_CHECKS, **_NETWORK_CHECKS}
    compiler_events = COMPILER_EVENTS if has_compilers else ()

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        # This runs for every id() and sys._getframe().
        if event in checks and not (event in compiler_events and compilers.is_caller()):
            checks[event](*arguments)

    sys.addaudithook(hook)
    _audit_proactor_connections()


def _audit_proactor_connections() -> None:
    """Adds the audit event that asyncio omits on Windows, where it connects without socket.connect."""
    if sys.platform == "win32":
        from asyncio.windows_events import IocpProactor

        original = IocpProactor.connect

        def connect(self: IocpProactor, conn: socket.socket, address: Any) -> Any:
            sys.audit("socket.connect", conn, address)
            return original(self, conn, address)

        IocpProactor.connect = connect


def _deny(action: str) -> NoReturn:
    """Raises Denied, and records it for take_denial unless it only stops a question about the system."""
    text = f"tried to {action}"
    callers = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(sys._getframe()))
    if PROBING_MODULES.isdisjoint(callers):
        _latest.text = text
    raise Denied(text)


def _resolve(path: str) -> str:
    return os.path.normcase(os.path.realpath(path)).removeprefix("\\\\?\\")


def _is_inside(path: str, folder: str) -> bool:
    return path == folder or path.startswith(folder + os.sep)


class _Files:
    """Checks paths. A path may be text, bytes, a path object or the descriptor of a file that is open already."""

    def __init__(
        self, writable: Sequence[str], hidden_files: Sequence[str], exempt: Container[str], system_denies_writes: bool
    ) -> None:
        self._exempt = exempt
        self._writable = [_resolve(folder) for folder in writable]
        self._hidden = {_resolve(path) for path in hidden_files}
        self._hidden_names = {os.path.normcase(os.path.basename(path)) for path in (*hidden_files, *self._hidden)}
        self._is_hidden_folder = functools.lru_cache(4096)(self._resolves_into_hidden)
        self._system_denies_writes = system_denies_writes
        devices = (*linux.DEVICES, f"/proc/{os.getpid()}/task", f"/proc/{os.getpid()}/fd", "/dev/fd")
        self._devices = re.compile("|".join(fnmatch.translate(d + end) for d in devices for end in ("", "/*")))

    def list_checks(self) -> dict[str, Callable[..., None]]:
        """Returns the check of each event. Most of shutil is covered by the events of the calls that it makes."""
        write, remove = self._check_write, self._check_removal
        return {
            "open": self._check_open,
            "os.mkdir": self._check_mkdir,
            "os.remove": remove,
            "os.rmdir": remove,
            "os.rename": self._check_move,
            "os.link": self._check_move,
            "os.symlink": lambda target, path, dir_fd: self._check_entry(path, dir_fd),
            "os.truncate": lambda path, length: write(path),
            "os.chmod": lambda path, mode, dir_fd: write(path, dir_fd),
            "os.chown": lambda path, user, group, dir_fd: write(path, dir_fd),
            "os.utime": lambda path, times, ns, dir_fd: write(path, dir_fd),
            "os.chflags": lambda path, *_: write(path),
            "os.setxattr": lambda path, *_: write(path),
            "os.removexattr": lambda path, *_: write(path),
            "shutil.rmtree": remove,
            "sqlite3.connect": self._check_database,
            # On Windows, tempfile tries another name after a PermissionError from open, up to 2**31 times.
            "tempfile.mkstemp": write,
            "tempfile.mkdtemp": write,
            "_winapi.CopyFile2": self._check_copy,
            "_winapi.CreateFile": lambda path, rights, *_: write(path) if rights & WINDOWS_WRITING_RIGHTS else None,
            "_winapi.CreateJunction": lambda target, path: write(path),
        }

    def _check_open(self, path: Any, mode: str | None, flags: int) -> None:
        if flags & WRITING_FLAGS:
            self._check_write(path)
        self._check_read(path)

    def _check_read(self, path: Any) -> None:
        if isinstance(path, int) or (path := os.fsdecode(path)) == os.devnull:  # Resolving Windows' "nul" can fail.
            return
        # The name is compared first, because resolving every imported file would slow the start.
        if os.path.normcase(os.path.basename(path)) in self._hidden_names and _resolve(path) in self._hidden:
            _deny(f"read {path}")
        if self._is_hidden_folder(os.path.dirname(os.path.abspath(path))) and path not in self._exempt:
            _deny(f"read {path}")

    def _resolves_into_hidden(self, folder: str) -> bool:
        real = _resolve(folder)
        return any(_is_inside(real, hidden) for hidden in self._hidden)

    def _check_copy(self, source: Any, destination: Any, flags: int) -> None:
        self._check_read(source)
        self._check_write(destination)

    def _check_write(self, path: Any, dir_fd: int | None = None) -> None:
        """Checks a change to the file that a path leads to."""
        if isinstance(path, int):
            return
        path = os.fsdecode(path)
        if _is_relative_to_descriptor(path, dir_fd):
            self._check_entry(path, dir_fd)
            return
        real = _resolve(path)
        if not (self._is_writable(real) or self._devices.match(real) or real in WRITABLE_PATHS):
            _deny(f"write {os.path.abspath(path)}")

    def _check_entry(self, path: Any, dir_fd: int | None) -> None:
        """Checks a change to a folder's entry. If that is a link, its target does not matter."""
        path = os.fsdecode(path)
        if _is_relative_to_descriptor(path, dir_fd):
            if not self._is_below_writable(os.path.dirname(path) or os.curdir, dir_fd):
                _deny(f"write {path}")
            return
        folder, name = os.path.split(os.path.abspath(path))
        if not self._is_writable(os.path.join(_resolve(folder), os.path.normcase(name))):
            _deny(f"write {os.path.abspath(path)}")

    def _check_mkdir(self, path: Any, mode: int, dir_fd: int | None) -> None:
        if not _exists(path, dir_fd):  # otherwise the call fails by itself, as os.makedirs expects
            self._check_entry(path, dir_fd)

    def _check_removal(self, path: Any, dir_fd: int | None = None) -> None:
        if _exists(path, dir_fd):  # otherwise the call fails by itself
            self._check_entry(path, dir_fd)

    def _check_move(self, source: Any, destination: Any, source_dir_fd: int, destination_dir_fd: int) -> None:
        self._check_entry(destination, destination_dir_fd)
        self._check_entry(source, source_dir_fd)

    def _check_database(self, database: Any) -> None:
        path, options = parse_database(database)
        if not path or {"mode=ro", "immutable=1"} & options:
            return
        # SQLite opens a database for reading if the system denies writing.
        if not (self._system_denies_writes and os.path.isfile(path)):
            self._check_write(path)

    def _is_writable(self, real: str) -> bool:
        return (
            any(_is_inside(real, folder) for folder in self._writable) or os.path.dirname(real) == linux.SHARED_MEMORY
        )

    def _is_below_writable(self, folder: str, dir_fd: int | None) -> bool:
        """Compares the folder's ancestors with the writable folders, because a descriptor has no portable path."""
        writable = [os.stat(path) for path in self._writable if os.path.isdir(path)]
        current = os.stat(folder, dir_fd=dir_fd)
        while not any(os.path.samestat(current, status) for status in writable):
            folder = os.path.join(folder, os.pardir)
            previous, current = current, os.stat(folder, dir_fd=dir_fd)
            if os.path.samestat(previous, current):
                return False
        return True


def parse_database(database: Any) -> tuple[str, set[str]]:
    """Returns the file and the options in the name of an SQLite database. The file is "" for a database in memory."""
    path, query = os.fsdecode(database), ""
    if path.startswith("file:"):
        path, query = urllib.parse.urlsplit(path)[2:4]
        path = urllib.parse.unquote(path)
        if sys.platform == "win32":
            path = re.sub("^/(?=.:)", "", path)
    options = set(query.split("&"))
    return "" if path == ":memory:" or "mode=memory" in options else path, options


def _is_relative_to_descriptor(path: Any, dir_fd: int | None) -> bool:
    return dir_fd is not None and dir_fd >= 0 and not os.path.isabs(path)


def _exists(path: Any, dir_fd: int | None) -> bool:
    try:
        os.lstat(path, dir_fd=dir_fd if _is_relative_to_descriptor(path, dir_fd) else None)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def _deny_program(command: Any) -> NoReturn:
    """Names the program of a path, a command line or a list of arguments. Other arguments may hold secrets."""
    if isinstance(command, (list, tuple)):
        words = [os.fsdecode(word) for word in command]
    else:
        words = [word.strip("\"'") for word in re.findall(r""""[^"]*"|'[^']*'|\S+""", os.fsdecode(command))]
    name = os.path.basename(words[0]) if words else ""
    if name.lower() in ("sh", "bash", "cmd.exe") and len(words) > 2 and words[1] in ("-c", "/c"):
        _deny_program(words[2])
    if name.lower().startswith("python") and "-m" in words[:-1]:
        name = words[words.index("-m") + 1]
    _deny(f"start the program {name}")


_PROGRAM_CHECKS: dict[str, Callable[..., None]] = {
    "subprocess.Popen": lambda executable, command, *_: _deny_program(command),
    "os.system": _deny_program,
    "os.exec": lambda path, *_: _deny_program([str(path) if isinstance(path, int) else path]),
    "os.posix_spawn": lambda path, *_: _deny_program([path]),
    "os.spawn": lambda mode, path, *_: _deny_program([path]),
    "os.startfile": lambda path, *_: _deny_program([path]),
    "os.fork": lambda: _deny("start a process"),
    "os.forkpty": lambda: _deny("start a process"),
    "_winapi.CreateProcess": lambda *_: _deny("start a process"),
    "webbrowser.open": lambda url: _deny("open a web browser"),
}

# On Windows, socketpair is a Python function that connects to its own loopback listener. asyncio needs it.
_SOCKETPAIR_CODE = getattr(socket.socketpair, "__code__", None)
_LOCAL_NAMES = (None, "", "localhost", "127.0.0.1", "::1", socket.gethostname())


def _check_address(sender: object, address: Any) -> None:
    caller = sys._getframe(1).f_back  # frame 1 is the hook
    if address is not None and not (caller and caller.f_code is _SOCKETPAIR_CODE):
        _deny(f"connect to {address[0] if isinstance(address, tuple) else address}")


def _check_lookup(host: Any, *_: object) -> None:
    name = host.decode(errors="replace") if isinstance(host, bytes) else host
    if name not in _LOCAL_NAMES:
        _deny(f"connect to {name}")


def _check_new_socket(instance: object, family: int, kind: int, protocol: int) -> None:
    """Describes the sockets that the seccomp filter denies, which would otherwise fail without a denial."""
    if family in (socket.AF_INET, socket.AF_INET6) and kind & linux.SOCKET_TYPE_MASK == socket.SOCK_DGRAM:
        _deny("open a UDP socket")


_NETWORK_CHECKS: dict[str, Callable[..., None]] = {
    "socket.__new__": _check_new_socket,
    "socket.connect": _check_address,
    "socket.sendto": _check_address,
    "socket.sendmsg": _check_address,
    "socket.getaddrinfo": _check_lookup,
    "socket.gethostbyname": _check_lookup,
    "socket.gethostbyaddr": _check_lookup,
    "socket.getnameinfo": lambda address: _check_lookup(address[0]),
}
