# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Tells whether a tensor's memory may have been written, without reading it.

Inference tensors have no version counter, so PyTorch's copy-on-write mark serves as a dirty flag. A lazy clone sets the
mark, and every write, NumPy view or request for the address removes it. The clone is dropped at once, so the memory
is never copied or moved. Callers are inside calls.unrecorded.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Hashable, Iterable, Iterator

import torch

from ...comfy_internals import boundary
from . import state as recording_state
from .calls import CPU

READ_ONLY = "_comfy_tensor_mmap_refs"  # an attribute of the storages in DynamicVRAM's read-only mapping of a file


class Memory:
    """The state of one storage."""

    def __init__(self) -> None:
        self.is_marked = False
        self.recorded_writes = 0  # by operations inside recorded calls
        self.checksums: dict[Hashable, Hashable] = {}  # by describe_view; valid while the storage is clean


Memories = weakref.WeakKeyDictionary[torch.UntypedStorage, Memory]


def find_memory(t: torch.Tensor) -> Memory | None:
    """Returns the state of a tensor's storage, or None if it has never been passed to reading."""
    return recording_state.memories.get(t.untyped_storage())


def describe_view(t: torch.Tensor) -> Hashable:
    return t.dtype, t.shape, t.stride(), t.storage_offset()


def is_clean(t: torch.Tensor) -> bool:
    """Returns whether a storage is known to be unchanged since it was first passed to reading."""
    if (memory := find_memory(t)) is None:
        return False
    return bool(torch._C._is_cow_tensor(t)) if memory.is_marked else hasattr(t.untyped_storage(), READ_ONLY)


def find_checksum(t: torch.Tensor) -> Hashable:
    """Returns the stored checksum of a clean tensor, or None."""
    return recording_state.memories[t.untyped_storage()].checksums.get(describe_view(t)) if is_clean(t) else None


def store_checksum(t: torch.Tensor, checksum: Hashable) -> None:
    """Keeps a checksum that was computed inside reading."""
    recording_state.memories[t.untyped_storage()].checksums[describe_view(t)] = checksum


@contextlib.contextmanager
def reading(tensors: Iterable[torch.Tensor]) -> Iterator[None]:
    """Surrounds code that takes the addresses of tensors only to read them, and marks them afterwards.

    A dirty storage is never marked again, because a pack may have kept its address. Nor is one with an earlier NumPy
    view or in foreign memory, which PyTorch cannot resize. No other thread may use the tensors at the context's end.
    """
    markable = []
    for t in tensors:
        storage = t.untyped_storage()
        if (memory := recording_state.memories.get(storage)) is None:
            memory = recording_state.memories[storage] = Memory()
            if t.device == CPU and storage.resizable() and not storage.is_shared():
                markable.append((t, memory))
        elif memory.is_marked and is_clean(t):
            markable.append((t, memory))
    for t, _ in markable:
        t.data_ptr()  # removes the mark, which two threads must not do at once
    yield
    for t, memory in markable if _is_supported() else ():
        with contextlib.suppress(RuntimeError):  # an allocator without copy-on-write, such as that of pinned memory
            torch._lazy_clone(t)
            memory.is_marked = True


@functools.cache
def _is_supported() -> bool:
    """Returns whether this PyTorch's private functions behave as described above."""
    if not boundary.is_on(boundary.Feature.DIRTY_FLAGS):
        return False
    try:
        for access in (torch.Tensor.neg_, torch.Tensor.data_ptr, torch.from_dlpack, torch.Tensor.numpy):
            t = torch.zeros(2, dtype=torch.float32, device=CPU)
            address = t.data_ptr()
            torch._lazy_clone(t)
            access(t)
            if torch._C._is_cow_tensor(t) or t.data_ptr() != address:
                return False
        return not t.untyped_storage().resizable()
    except (AttributeError, RuntimeError):
        return False
