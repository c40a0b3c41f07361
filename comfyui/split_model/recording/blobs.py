# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What a recorded forward uploads as blobs: its graph, files that ComfyUI brings, and inputs that do not change."""

from __future__ import annotations

import collections
import contextlib
import functools
import weakref
import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import comfy.model_management
import torch

from ... import wire
from ...cluster.client import Call, Client, digest
from ...cluster.endpoint import uploads
from ...lru import LRU
from . import api, calls
from . import state as recording_state
from .ahead import is_equal
from .graph import Graph, Weight

PREFIX = "blob:"  # of a brought file's name in a graph
MAX_SMALL_ELEMENTS = 16  # of a brought tensor that stays in ComfyUI, where Python can read it
MIN_KEPT_BYTES = 32 << 10  # smaller inputs cost less in the body than as blobs
MAX_KEPT_BYTES = 152 << 20  # of one forward; the coordinator takes 160 MiB, padding included
REMEMBERED_FORWARDS = 3  # of a branch, whose inputs are compared with the next one's
# Small constant inputs are bundled from this count or size on. Fewer cost less in the body than a request for a blob.
MIN_BUNDLED_INPUTS, MIN_BUNDLED_BYTES = 32, 64 << 10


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


class BroughtFile(uploads.WeightFile):
    """A file of weights that this ComfyUI uploads. Its weights and their graphs keep it alive."""

    def __init__(self, tensors: dict[str, torch.Tensor]):
        super().__init__({name: t if t.dim() else t.view(1) for name, t in tensors.items()})
        self.crc: int | None = None  # of its data; set by make_files
        self.snapshots: list[object] = []  # of its tensors, which live as long as the file

    @property
    def name(self) -> str:
        """The file's name in graphs."""
        return PREFIX + self.digest

    def read(self, name: str) -> torch.Tensor:
        return self.tensors[name].cpu()

    def describe(self, name: str) -> Weight:
        return Weight(self.name, name, functools.partial(self.read, name))

    def declare(self, name: str, dtype: torch.dtype | None = None) -> torch.Tensor:
        """Returns a tensor of the file as a weight. Agents convert it to dtype when they load it."""
        t = self.tensors[name]
        return api.weight(self.name, name, t.shape, dtype or t.dtype, self.describe(name).fetch)


Sender = Callable[[list[BroughtFile]], None]  # uploads files while it hashes them


class BroughtFiles:
    """An index of the files that are still in use."""

    def __init__(self) -> None:
        self._by_name: weakref.WeakValueDictionary[str, BroughtFile] = weakref.WeakValueDictionary()
        self.by_memory: weakref.WeakValueDictionary[tuple[Any, ...], BroughtFile] = weakref.WeakValueDictionary()

    def find(self, name: str) -> BroughtFile | None:
        return self._by_name.get(name)

    def register(self, file: BroughtFile) -> BroughtFile:
        """Returns the one object for a file's content. It gets these tensors, because older ones may be overwritten."""
        known = self._by_name.setdefault(file.name, file)
        known.tensors = file.tensors
        return known


def _describe_memory(file: BroughtFile) -> tuple[Any, ...]:
    return tuple((name, t.data_ptr(), t.dtype, t.shape) for name, t in file.tensors.items())


def _compute_crc(file: BroughtFile) -> int:
    crc = 0
    for chunk in wire.iterate_data(file.tensors):
        crc = zlib.crc32(chunk, crc)
    return crc


def make_files(tensors: dict[str, torch.Tensor], send: Sender | None = None) -> dict[str, BroughtFile]:
    """Returns the file of each tensor. Without send, a file is uploaded before its first use.

    ComfyUI keeps its tensors while a LoRA's strength changes, and inference tensors have no version counter. The same
    memory with the same CRC is not hashed again, which would take several times as long.
    """
    is_one_file = send is None and sum(t.nbytes for t in tensors.values()) <= uploads.MAX_FILE_BYTES
    with calls.unrecorded(), contextlib.ExitStack() as stack:
        thread = ThreadPoolExecutor(1, "distorch-crc")  # so that a first upload does not wait for it
        stack.callback(thread.shutdown, cancel_futures=True)
        files = [BroughtFile(part) for part in ([tensors] if is_one_file else uploads.split(tensors))]
        crcs = [thread.submit(_compute_crc, file) for file in files]
        for file, crc in zip(files, crcs):
            if (
                known := recording_state.brought_files.by_memory.get(_describe_memory(file))
            ) and known.crc == crc.result():
                file.known_digest = known.digest
            if send is not None:
                comfy.model_management.throw_exception_if_processing_interrupted()
        if send is not None:
            send(files)
        files = [recording_state.brought_files.register(file) for file in files]
        for file, crc in zip(files, crcs):
            file.crc, recording_state.brought_files.by_memory[_describe_memory(file)] = crc.result(), file
    return {name: file for file in files for name in file.tensors}


def bring(tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Returns weights for real tensors, which are uploaded before their first use.

    Small tensors are returned unchanged, unless others are integers. They are then likely to be scales, and a value is
    merged only once if all its operands are weights.
    """
    sendable = {k: t for k, t in tensors.items() if t.dtype in wire.FILE_NAMES and t.numel()}
    large = {k: t for k, t in sendable.items() if t.numel() > MAX_SMALL_ELEMENTS}
    files = make_files(large if all(t.is_floating_point() for t in large.values()) else sendable)
    weights = {k: file.declare(k) for k, file in files.items()}
    return {**tensors, **{k: w if tensors[k].dim() else w.view(()) for k, w in weights.items()}}


class GraphBlob(Blob):
    """A graph without its inputs."""

    def __init__(self, graph: Graph):
        super().__init__({"graph": torch.frombuffer(bytearray(graph.text), dtype=torch.uint8)})
        self.key, self.files = graph.digest, graph.files
        self.brought = [file for file in map(recording_state.brought_files.find, graph.files) if file is not None]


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


class BundledInputs:
    """Collects the small inputs that have been constant in a branch's forwards in one blob, named by their indices."""

    def __init__(self) -> None:
        self._constant: LRU[str, Blob] = LRU(REMEMBERED_FORWARDS)  # by the digest of a recent graph

    def choose(self, graph: Graph, kept: dict[int, Blob]) -> Blob | None:
        """Returns the bundle of a forward, if it is worth one, and remembers the forward."""
        before = self._constant.get(graph.digest)
        if before is None:
            small = {str(i): given.data for i, given in enumerate(graph.inputs) if 0 < len(given.data) < MIN_KEPT_BYTES}
        else:
            small = {i: t for i, t in before.tensors.items() if is_equal(t, graph.inputs[int(i)].data)}
        size = sum(map(len, small.values()))
        if len(small) < MIN_BUNDLED_INPUTS and size < MIN_BUNDLED_BYTES:
            small = {}
        bundle = self._constant[graph.digest] = before if before and len(small) == len(before.tensors) else Blob(small)
        fits = size + sum(len(blob.read("data")) for blob in kept.values()) <= MAX_KEPT_BYTES
        return bundle if before and small and fits else None
