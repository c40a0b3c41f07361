# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Confinement on Windows: the low integrity level for files, and a ban on child processes.

Native connections remain a gap. A firewall rule needs an administrator. An AppContainer can only be entered when
a process starts, and cannot read Python or the models unless their permissions are changed.
"""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from collections.abc import Sequence
from ctypes import byref, c_void_p
from typing import Any

CURRENT_PROCESS = c_void_p(-1)
LOW_INTEGRITY_SID = "S-1-16-4096"
INHERITED_LOW_LABEL = "S:(ML;OICI;NW;;;LW)"
SDDL_REVISION_1 = SE_FILE_OBJECT = 1
LABEL_SECURITY_INFORMATION, READ_CONTROL, WRITE_OWNER = 0x10, 0x20000, 0x80000
FILE_SHARE_ALL, OPEN_EXISTING, FILE_FLAG_BACKUP_SEMANTICS = 7, 3, 0x2000000
TOKEN_ADJUST_DEFAULT, TOKEN_INTEGRITY_LEVEL, SE_GROUP_INTEGRITY = 0x80, 25, 0x20
PROCESS_CHILD_PROCESS_POLICY, NO_CHILD_PROCESS_CREATION = 13, 1
JOB_OBJECT_BASIC_LIMIT_INFORMATION, JOB_OBJECT_LIMIT_ACTIVE_PROCESS = 2, 0x8
FILE_PERSISTENT_ACLS = 0x8


def restrict_process(writable: Sequence[str], allows_programs: bool, lowers_integrity: bool) -> set[str]:
    """Applies the restrictions that Windows offers. Returns the gaps that the self-test cannot find."""
    if sys.platform != "win32":
        return set()
    kernel, security = ctypes.WinDLL("kernel32"), ctypes.WinDLL("advapi32")
    if not allows_programs:
        _forbid_child_processes(kernel)
    # Without the label, those folders would be read-only too.
    if lowers_integrity and all(_set_low_label(kernel, security, folder) for folder in writable):
        _lower_integrity_level(kernel, security)
    # ComfyUI may be on another volume than the probe. FAT and exFAT have no labels, so they stay writable.
    return set() if all(_has_access_control(kernel, path) for path in (os.getcwd(), __file__)) else {"write"}


def _forbid_child_processes(kernel: Any) -> None:
    """Sets the mitigation policy of Windows 10 1709 and later, and a job's process limit for other versions."""
    if hasattr(kernel, "SetProcessMitigationPolicy"):
        policy = struct.pack("I", NO_CHILD_PROCESS_CREATION)
        kernel.SetProcessMitigationPolicy(PROCESS_CHILD_PROCESS_POLICY, policy, ctypes.c_size_t(len(policy)))
    kernel.CreateJobObjectW.restype = c_void_p
    job = c_void_p(kernel.CreateJobObjectW(None, None))
    limits = struct.pack("qqINNINII0q", 0, 0, JOB_OBJECT_LIMIT_ACTIVE_PROCESS, 0, 0, 1, 0, 0, 0)
    if kernel.SetInformationJobObject(job, JOB_OBJECT_BASIC_LIMIT_INFORMATION, limits, len(limits)):
        kernel.AssignProcessToJobObject(job, CURRENT_PROCESS)
    kernel.CloseHandle(job)  # the job lasts as long as its process


def _set_low_label(kernel: Any, security: Any, folder: str) -> bool:
    """Lets processes of low integrity write in a folder and its future subfolders. Returns True on success."""
    descriptor, labels, unused = c_void_p(), c_void_p(), ctypes.c_int()
    parse = security.ConvertStringSecurityDescriptorToSecurityDescriptorW
    if not parse(INHERITED_LOW_LABEL, SDDL_REVISION_1, byref(descriptor), None):
        return False
    security.GetSecurityDescriptorSacl(descriptor, byref(unused), byref(labels), byref(unused))
    rights, flags = READ_CONTROL | WRITE_OWNER, FILE_FLAG_BACKUP_SEMANTICS
    handle = c_void_p(kernel.CreateFileW(folder, rights, FILE_SHARE_ALL, None, OPEN_EXISTING, flags, None))
    error = security.SetSecurityInfo(handle, SE_FILE_OBJECT, LABEL_SECURITY_INFORMATION, None, None, None, labels)
    kernel.CloseHandle(handle)
    kernel.LocalFree(descriptor)
    return not error


def _lower_integrity_level(kernel: Any, security: Any) -> None:
    token, sid = c_void_p(), c_void_p()
    if not security.OpenProcessToken(CURRENT_PROCESS, TOKEN_ADJUST_DEFAULT, byref(token)):
        return
    if security.ConvertStringSidToSidW(LOW_INTEGRITY_SID, byref(sid)):
        label = struct.pack("PI0P", sid.value, SE_GROUP_INTEGRITY)
        security.SetTokenInformation(token, TOKEN_INTEGRITY_LEVEL, label, len(label))
        kernel.LocalFree(sid)
    kernel.CloseHandle(token)


def _has_access_control(kernel: Any, path: str) -> bool:
    volume, flags = ctypes.create_unicode_buffer(32768), ctypes.c_uint32()
    kernel.GetVolumePathNameW(path, volume, len(volume))
    kernel.GetVolumeInformationW(volume, None, 0, None, None, byref(flags), None, 0)
    return bool(flags.value & FILE_PERSISTENT_ACLS)
