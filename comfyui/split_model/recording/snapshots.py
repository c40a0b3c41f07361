# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Copies of other packs' weights, which are found again by their content.

A pack may move, cast or overwrite a weight at any time, and inference tensors have no version counter. So the identity
of a tensor proves nothing, and each use is looked up by its checksum. Callers are inside calls.unrecorded.
"""

from __future__ import annotations

import logging
import mmap
import os
import tempfile
import threading
import weakref
from collections.abc import Hashable
from concurrent.futures import ThreadPoolExecutor

import folder_paths
import torch

from . import state as recording_state
from .blobs import BroughtFile
from .calls import CPU
from .checksums import compute_checksum

log = logging.getLogger("distorch")

NARROW_DTYPES = (torch.float16, torch.bfloat16, torch.float8_e4m3fn, torch.float8_e5m2)  # agents widen them exactly
ALIGNMENT = 64  # bytes, of a tensor in a temporary file


class Snapshot:
    """The values that a contiguous tensor had at one moment."""

    def __init__(self, t: torch.Tensor, stored: torch.dtype, checksum: Hashable):
        """stored is the dtype from which the tensor was cast. The copy has that dtype if no bit is lost."""
        data = t.detach()
        if stored in NARROW_DTYPES and t.dtype in (torch.float32, *NARROW_DTYPES) and stored.itemsize < t.itemsize:
            narrow = data.to(CPU).to(stored)
            data = narrow if compute_checksum(narrow.to(t.dtype)) == checksum else data
        memory = mmap.mmap(-1, data.nbytes)  # malloc would keep it from the system after spill
        self.data = torch.frombuffer(memory, dtype=torch.uint8).view(data.dtype).view(data.shape).copy_(data)
        self.file, self.name = "", ""  # in graphs; empty until it is uploaded
        self.checksum, recording_state.snapshots.by_checksum[checksum] = checksum, self


class Snapshots:
    """An index of the snapshots that are still in use."""

    def __init__(self) -> None:
        self.lock = threading.RLock()  # guards all snapshots and histories, because branches find the same weights
        self.by_checksum: weakref.WeakValueDictionary[Hashable, Snapshot] = weakref.WeakValueDictionary()
        self.spiller = ThreadPoolExecutor(1, "distorch-spill")  # runs spill


def spill(file: BroughtFile, named: dict[str, Snapshot]) -> None:
    """Moves the snapshots of an uploaded file from RAM to a temporary file. Only another upload reads them again."""
    tensors, offsets = file.tensors, {}
    try:
        os.makedirs(folder := folder_paths.get_temp_directory(), exist_ok=True)
        with tempfile.TemporaryFile(dir=folder) as out:
            for name, t in tensors.items():
                offsets[name] = out.tell()
                out.writelines((t.view(-1).view(torch.uint8).numpy().data, bytes(-t.nbytes % ALIGNMENT)))
            out.flush()
            memory = torch.frombuffer(mmap.mmap(out.fileno(), 0), dtype=torch.uint8)  # it keeps the file open
    except OSError as e:
        log.info("distorch: the copies of uploaded weights stay in RAM, because ComfyUI's temp folder failed: %s", e)
        return
    for name, t in tensors.items():
        named[name].data = memory[offsets[name] : offsets[name] + t.nbytes].view(t.dtype).view(t.shape)
    file.tensors = {name: named[name].data for name in tensors}
