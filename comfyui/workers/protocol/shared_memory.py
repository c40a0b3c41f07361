# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Shared memory that a child creates and writes, and that ComfyUI maps.

It has no file, so the system frees it with its last user, also after a crash. The size of /dev/shm does not limit it.
The child creates it, because on Windows a process of low integrity cannot write into ComfyUI's mappings.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import secrets
import sys
from typing import IO, TypedDict, cast

MFD_CLOEXEC = 1


class Address(TypedDict):
    name: str
    size: int  # In bytes.
    link: str  # On Linux, the creator's descriptor in /proc.


def create(size: int) -> tuple[Address, IO[bytes]]:
    """Returns new memory as a file. Its address is valid until that is closed. Raises OSError.

    Only the written pages take RAM.
    """
    address = Address(name=f"distorch-result-{secrets.token_hex(16)}", size=size, link="")
    if sys.platform == "win32":
        return address, cast("IO[bytes]", mmap.mmap(-1, size, tagname=address["name"]))
    # Python lacks os.memfd_create if it was built for an old C library.
    create_descriptor = getattr(ctypes.CDLL(None), "memfd_create", None)
    descriptor = create_descriptor(address["name"].encode(), MFD_CLOEXEC) if create_descriptor else -1
    if descriptor < 0:
        raise OSError("the system offers no shared memory")
    try:
        os.ftruncate(descriptor, size)
    except OSError:
        os.close(descriptor)
        raise
    return {**address, "link": f"/proc/{os.getpid()}/fd/{descriptor}"}, os.fdopen(descriptor, "wb")


def attach(address: Address) -> mmap.mmap:
    """Maps another process's memory until the last reference to the result is gone. Raises OSError.

    On Linux the mapping is copy-on-write, so that the writes of a pack's forked process do not reach ComfyUI.
    """
    if sys.platform == "win32":
        return mmap.mmap(-1, address["size"], tagname=address["name"])
    if address["name"] not in os.readlink(address["link"]):  # Another process may have that id by now.
        raise OSError("the shared memory has been closed")
    with open(address["link"], "rb") as file:
        if os.fstat(file.fileno()).st_size != address["size"]:
            raise OSError("the shared memory has another size than its address")
        return mmap.mmap(file.fileno(), address["size"], access=mmap.ACCESS_COPY)
