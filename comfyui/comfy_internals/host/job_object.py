# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Ties a child process to ComfyUI's lifetime on Windows."""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable
from typing import Any

# Constants of the Windows API.
CREATE_NO_WINDOW = 0x08000000
JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE = 0x2000
JOB_OBJECT_EXTENDED_LIMIT_INFORMATION = 9

CREATION_FLAGS = CREATE_NO_WINDOW if sys.platform == "win32" else 0  # for subprocess.Popen


class _JobLimits(ctypes.Structure):
    """JOBOBJECT_EXTENDED_LIMIT_INFORMATION of the Windows API."""

    _fields_ = [
        ("time_limits", ctypes.c_int64 * 2),
        ("flags", ctypes.c_uint32),
        ("working_set_limits", ctypes.c_size_t * 2),
        ("process_limit", ctypes.c_uint32),
        ("affinity", ctypes.c_size_t),
        ("classes", ctypes.c_uint32 * 2),
        ("io_counters", ctypes.c_uint64 * 6),
        ("memory_limits", ctypes.c_size_t * 4),
    ]


def add_process(process: Any) -> Callable[[], object]:
    """Has Windows end a process when this one ends, even if it hangs. Returns the function that ends it now.

    If Windows refuses, a child that does not hang still ends when its pipe closes.
    """
    if sys.platform != "win32":
        return lambda: None
    kernel = ctypes.WinDLL("kernel32")
    kernel.CreateJobObjectW.restype = ctypes.c_void_p
    job, limits = ctypes.c_void_p(kernel.CreateJobObjectW(None, None)), _JobLimits()
    limits.flags = JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE
    kernel.SetInformationJobObject(
        job, JOB_OBJECT_EXTENDED_LIMIT_INFORMATION, ctypes.byref(limits), ctypes.sizeof(limits)
    )
    kernel.AssignProcessToJobObject(job, ctypes.c_void_p(int(process._handle)))
    return lambda: kernel.CloseHandle(job)
