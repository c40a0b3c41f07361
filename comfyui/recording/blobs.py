# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What a recorded forward uploads as blobs: its graph, files that ComfyUI brings, and inputs that do not change."""

from __future__ import annotations

import collections
import functools
import weakref
import zlib
from typing import Any

import torch

from .. import wire
from ..client import Call, Client, digest
from . import api, calls
from .ahead import is_equal
from .graph import Graph

PREFIX = "blob:"  # of a brought file's name in a graph
MAX_SMALL_ELEMENTS = 16  # of a brought tensor that stays in ComfyUI, where Python can read it
MIN_KEPT_BYTES = 32 << 10  # smaller inputs cost less in the body than as blobs
MAX_KEPT_BYTES = 152 << 20  # of one forward; the coordinator takes 160 MiB, padding included
REMEMBERED_FORWARDS = 3  # of a branch, whose inputs are compared with the next one's


class Blob:
    """A safetensors file. It is packed again for each upload, so that its bytes are not held twice."""

    def __init__(self, tensors: dict[str, torch.Tensor]):
        self.tensors = tensors

    @functools.cached_property
    def digest(self) -> str:
        return digest(self.pack())

    def pack(self) -> bytearray:
        return wire.pack(self.tensors)

    def upload(self, client: Client, call: Call) -> str:
        """Uploads the file unless the coordinator has it, and returns its digest."""
        client.blob(self.digest, self.pack, call)
        return self.digest

    def read(self, name: str) -> torch.Tensor:
        return self.tensors[name]


# Brought files by their name in graphs. The weights of a file keep it alive.
_brought: weakref.WeakValueDictionary[str, Blob] = weakref.WeakValueDictionary()
# The same files by _fingerprint. A file keeps its tensors alive, so their ids are not reused.
_by_fingerprint: weakref.WeakValueDictionary[tuple[Any, ...], Blob] = weakref.WeakValueDictionary()


def _fingerprint(tensors: dict[str, torch.Tensor]) -> tuple[Any, ...]:
    """Returns a key that is equal for the same tensor objects, unless one has been changed in place.

    ComfyUI keeps a LoRA's tensors while its strength changes. Packing and hashing them again would take several times
    as long as their CRC. Tensors of inference mode have no version counter.
    """
    crc = 0
    for t in tensors.values():
        crc = zlib.crc32(t.detach().to("cpu").contiguous().view(-1).view(torch.uint8).numpy().data, crc)
    return (crc, *((name, id(t), t.dtype, t.shape) for name, t in tensors.items()))


def bring(tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Returns weights for real tensors, which become one file that is uploaded before its first use.

    Small tensors, and those with a dtype that no weight has, are returned unchanged.
    """
    large = {k: t for k, t in tensors.items() if t.dtype in api.WEIGHT_DTYPES and t.numel() > MAX_SMALL_ELEMENTS}
    with calls.unrecorded():
        blob = _by_fingerprint.setdefault(_fingerprint(large), Blob(large))
        file = PREFIX + blob.digest
    blob = _brought.setdefault(file, blob)
    weights = {k: api.weight(file, k, t.shape, t.dtype, functools.partial(blob.read, k)) for k, t in large.items()}
    return {**tensors, **weights}


class GraphBlob(Blob):
    """A graph without its inputs."""

    def __init__(self, graph: Graph):
        super().__init__({"graph": torch.frombuffer(bytearray(graph.text), dtype=torch.uint8)})
        self.key, self.files = graph.digest, graph.files
        self.brought = [_brought[file] for file in graph.files if file in _brought]


class _SeenInput:
    """A large input of a recent forward."""

    def __init__(self, blob: Blob, graph: str, is_kept: bool):
        self.blob, self.graph, self.is_kept = blob, graph, is_kept


class KeptInputs:
    """Chooses the inputs of a branch's forwards that are uploaded once, as blobs.

    The first forward keeps all large inputs, because most of them are conditioning. Later ones
    keep an input that was kept before, or that an equal graph has had before.
    """

    def __init__(self) -> None:
        self._recent: collections.deque[list[_SeenInput]] = collections.deque(maxlen=REMEMBERED_FORWARDS)

    def choose(self, graph: Graph) -> dict[int, Blob]:
        """Returns the blobs of the kept inputs by index, and remembers the forward."""
        kept: dict[int, Blob] = {}
        seen, budget = [], MAX_KEPT_BYTES
        for i, given in enumerate(graph.inputs):
            if not MIN_KEPT_BYTES <= given.data.numel() <= budget:
                continue
            old: Any = next((s for f in self._recent for s in f if is_equal(s.blob.read("data"), given.data)), None)
            is_kept = not self._recent or old is not None and (old.is_kept or old.graph == graph.digest)
            seen.append(_SeenInput(old.blob if old else Blob({"data": given.data}), graph.digest, is_kept))
            if is_kept:
                kept[i] = seen[-1].blob
                budget -= given.data.numel()
        self._recent.appendleft(seen)
        return kept
