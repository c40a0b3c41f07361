# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Confinement on Linux: Landlock for files, and a seccomp filter for programs and connections."""

from __future__ import annotations

import concurrent.futures
import contextlib
import ctypes
import errno
import functools
import glob
import os
import platform
import re
import socket
import stat
import struct
import sys
import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

# The device files that match these patterns stay writable. /dev/dxg is the GPU on WSL.
DEVICES = tuple(
    f"/dev/{name}"
    for name in ("null", "zero", "nvidia*", "nvgpu", "nvhost*", "nvmap", "dri", "kfd", "dxg", "accel", "davinci*")
)
SHARED_MEMORY = "/dev/shm"
THREADS = "/proc/self/task"  # CUDA fails to initialise unless it can write its threads' names there.

PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, SECCOMP_MODE_FILTER = 22, 38, 2

LANDLOCK_CREATE_RULESET, LANDLOCK_ADD_RULE, LANDLOCK_RESTRICT_SELF = 444, 445, 446
LANDLOCK_CREATE_RULESET_VERSION = LANDLOCK_RULE_PATH_BENEATH = 1
WRITE_FILE, REMOVE_FILE, MAKE_REGULAR_FILE = 1 << 1, 1 << 5, 1 << 8
READ_FILE, READ_FOLDER = 1 << 2, 1 << 3
REMOVE_OR_MAKE_ANY = 0x1FF0
REFER = 1 << 13  # It exists since ABI 2. ABI 1 denies every move between folders.
TRUNCATE = 1 << 14  # It exists since ABI 3.

# Classic BPF instructions, their results, and offsets in struct seccomp_data.
LOAD, AND, JUMP_IF_EQUAL, JUMP_IF_ANY_BIT, RETURN = 0x20, 0x54, 0x15, 0x45, 0x06
ALLOW, FAIL_WITH_ERRNO = 0x7FFF0000, 0x00050000
NUMBER_OFFSET, ARCHITECTURE_OFFSET, ARGUMENTS_OFFSET = 0, 4, 16
SOCKET_TYPE_MASK, MSG_FASTOPEN = 0xF, 0x20000000


class Architecture(NamedTuple):
    """The audit identifier of a CPU architecture, and its system call numbers."""

    identifier: int
    execve: int
    execveat: int
    socket: int
    connect: int
    sendto: int
    sendmsg: int
    sendmmsg: int
    truncate: int
    io_uring_setup: int = 425


ARCHITECTURES = {
    "x86_64": Architecture(0xC000003E, 59, 322, 41, 42, 44, 46, 307, 76),
    "aarch64": Architecture(0xC00000B7, 221, 281, 198, 203, 206, 211, 269, 45),
}


def restrict_process(writable: Sequence[str], allows_programs: bool) -> set[str]:
    """Applies the restrictions that the kernel offers. Returns the gaps that the self-test cannot find."""
    if sys.platform != "linux":
        return set()
    _call("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    abi = _query_landlock_abi()
    if abi > 0:
        _restrict_files(writable, abi)
    architecture = ARCHITECTURES.get(platform.machine())
    if architecture and sys.maxsize > 2**32:
        _install_filter(build_filter(architecture, deny_truncate=abi in (1, 2), deny_programs=not allows_programs))
    # Both facilities apply only to the calling thread and to the threads that it starts later.
    return {"write", "connection", "program"} if len(glob.glob(f"{THREADS}/*")) > 1 else set()


def find_library(name: str) -> str | None:
    """Replaces ctypes.util.find_library, which starts ldconfig. This reads the cache that ldconfig would print."""
    try:
        with open("/etc/ld.so.cache", "rb") as cache:
            found = re.findall(rb"[\0/](lib%s\.so[.\d]*)(?=\0)" % re.escape(os.fsencode(name)), cache.read())
    except OSError:
        return None
    versioned = [file for file in found if not file.endswith(b".so")]
    return os.fsdecode((versioned or found)[0]) if found else None


def _call(function: str, *arguments: int | bytes) -> int:
    """Calls a variadic function of the C library. Integers must have the width of a register."""
    return getattr(ctypes.CDLL(None), function)(*(ctypes.c_long(a) if isinstance(a, int) else a for a in arguments))


def _query_landlock_abi() -> int:
    """Returns Landlock's ABI version, or -1 without Landlock."""
    return _call("syscall", LANDLOCK_CREATE_RULESET, 0, 0, LANDLOCK_CREATE_RULESET_VERSION)


def _restrict_files(writable: Sequence[str], abi: int) -> None:
    write = WRITE_FILE | (TRUNCATE if abi >= 3 else 0)
    handled = write | REMOVE_OR_MAKE_ANY | (REFER if abi >= 2 else 0)
    rules = {SHARED_MEMORY: write | MAKE_REGULAR_FILE | REMOVE_FILE, THREADS: write}
    rules.update(dict.fromkeys(writable, handled))
    rules.update((device, write) for pattern in DEVICES for device in glob.glob(pattern))
    usable = list(filter(_can_write, writable))
    for folder in usable:
        _keep_open(folder)
    if (ruleset := _build_ruleset(handled, rules)) >= 0:
        _enforce_after_trial(ruleset, lambda: all(map(_can_write, usable)))


def has_landlock() -> bool:
    return sys.platform == "linux" and _query_landlock_abi() > 0


def restrict_reads(handled: int, rules: Mapping[str, int], required: Sequence[str]) -> bool:
    """Denies the handled rights outside the rules' paths, to the calling thread and to those that it starts later.

    Returns False, and denies nothing, if one of the required files would no longer open.
    """
    refer = REFER if _query_landlock_abi() >= 2 else 0  # A ruleset denies moves between folders by default.
    ruleset = _build_ruleset(handled | refer, {**rules, os.sep: rules.get(os.sep, 0) | refer})
    if ruleset < 0:
        return False
    opening = list(filter(can_open, required))
    return _enforce_after_trial(ruleset, lambda: all(map(can_open, opening)))


def _enforce_after_trial(ruleset: int, is_usable: Callable[[], bool]) -> bool:
    """Enforces a ruleset if is_usable passes under it, and closes it.

    A thread tries it first, because Landlock cannot be undone, and its rules fail on some network file systems.
    """
    try:
        with concurrent.futures.ThreadPoolExecutor(1) as trial:
            task = f"{THREADS}/{trial.submit(threading.get_native_id).result()}"
            has_passed = trial.submit(lambda: _enforce(ruleset) and is_usable()).result()
        while os.path.exists(task):  # Python joins a thread before it has ended, and restrict_process counts threads.
            os.sched_yield()
        return has_passed and _enforce(ruleset)
    finally:
        os.close(ruleset)


def _can_write(folder: str) -> bool:
    try:
        with tempfile.NamedTemporaryFile(dir=folder):
            return True
    except OSError:
        return False


def can_open(path: str) -> bool:
    """Opens a file or a folder for reading, with a native call that no audit hook sees."""
    descriptor = _call("open", os.fsencode(path), os.O_RDONLY)
    if descriptor >= 0:
        os.close(descriptor)
    return descriptor >= 0


def _enforce(ruleset: int) -> bool:
    return _call("syscall", LANDLOCK_RESTRICT_SELF, ruleset, 0) == 0


def _build_ruleset(handled: int, rules: Mapping[str, int]) -> int:
    """Returns a descriptor, or -1. rules has the rights at and below each path. Missing paths are left out."""
    ruleset = _call("syscall", LANDLOCK_CREATE_RULESET, struct.pack("=Q", handled), 8, 0)
    if ruleset < 0:
        return -1
    for path, rights in rules.items():
        with contextlib.suppress(OSError):
            is_kept = path.startswith("/proc/")
            descriptor = _keep_open(path) if is_kept else os.open(path, os.O_PATH)
            is_folder = stat.S_ISDIR(os.fstat(descriptor).st_mode)
            rule = struct.pack("=Qi", rights if is_folder else rights & ~READ_FOLDER, descriptor)
            _call("syscall", LANDLOCK_ADD_RULE, ruleset, LANDLOCK_RULE_PATH_BENEATH, rule, 0)
            if not is_kept:
                os.close(descriptor)
    return ruleset


@functools.cache
def _keep_open(path: str) -> int:
    """A rule names an inode, and procfs and 9p replace one that is not open. WSL's Windows drives use 9p."""
    return os.open(path, os.O_PATH)


def build_filter(calls: Architecture, deny_truncate: bool, deny_programs: bool) -> bytes:
    """Returns the seccomp program.

    A filter cannot read an address, so it denies every connect, and every internet socket that sends without
    one. Unix sockets can still bind and listen, which CUDA needs.
    """

    def instruction(code: int, value: int, skip_if_true: int = 0, skip_if_false: int = 0) -> bytes:
        return struct.pack("=HBBI", code, skip_if_true, skip_if_false, value)

    def load_argument(index: int) -> bytes:
        return instruction(LOAD, ARGUMENTS_OFFSET + 8 * index)

    def fail(code: int) -> bytes:
        return instruction(RETURN, FAIL_WITH_ERRNO | code)

    allow, deny = instruction(RETURN, ALLOW), fail(errno.EPERM)
    deny_fast_open = [instruction(JUMP_IF_ANY_BIT, MSG_FASTOPEN, 0, 1), deny, allow]  # it connects implicitly
    rules = {
        calls.io_uring_setup: [fail(errno.ENOSYS)],  # its operations bypass the filter
        calls.connect: [fail(errno.ENOENT)],  # CUDA looks for the socket of its MPS daemon, and expects this error
        calls.sendto: [load_argument(3), *deny_fast_open],
        calls.sendmsg: [load_argument(2), *deny_fast_open],
        calls.sendmmsg: [load_argument(3), *deny_fast_open],
        calls.socket: [
            load_argument(0),
            instruction(JUMP_IF_EQUAL, socket.AF_INET, 1, 0),
            instruction(JUMP_IF_EQUAL, socket.AF_INET6, 0, 4),
            load_argument(1),
            instruction(AND, SOCKET_TYPE_MASK),
            instruction(JUMP_IF_EQUAL, socket.SOCK_STREAM, 1, 0),
            deny,
            allow,
        ],
    }
    if deny_programs:
        rules[calls.execve] = rules[calls.execveat] = [deny]
    if deny_truncate:
        rules[calls.truncate] = [deny]
    program = [
        instruction(LOAD, ARCHITECTURE_OFFSET),
        instruction(JUMP_IF_EQUAL, calls.identifier, 1, 0),
        deny,
        instruction(LOAD, NUMBER_OFFSET),
    ]
    for number, body in rules.items():
        program += [instruction(JUMP_IF_EQUAL, number, 0, len(body)), *body]
    return b"".join([*program, allow])


def _install_filter(program: bytes) -> None:
    buffer = ctypes.create_string_buffer(program)
    header = struct.pack("HP", len(program) // 8, ctypes.addressof(buffer))
    _call("prctl", PR_SET_SECCOMP, SECCOMP_MODE_FILTER, header, 0, 0)
