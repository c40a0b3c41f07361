# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Refuses a result if a node has changed the local weights of a model after their upload.

A whole model is too large to read in each step. So a weight's checksum is compared only when its dirty flag, its memory
or a sampled element has changed. Weights without a clean flag are also compared at the end of a run.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Container, Hashable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch

from ...errors import NeedsLocalModel
from ..recording import calls, dirty_flags
from ..recording.checksums import compute_checksum
from . import state as weights_state

SAMPLED_ELEMENTS = 32  # of a weight on the CPU that has no clean flag
THREADS = 4  # that compute the checksums of a check


class _Slot:
    """A parameter or a buffer of a module."""

    def __init__(self, name: str, module: torch.nn.Module, key: str, parts: list[torch.Tensor]):
        self.name, self.module, self.key = name, weakref.ref(module), key
        self.uploaded = [t.detach() for t in parts]
        self.checksums: list[Hashable] = []  # at the upload
        self.writes = _count_writes(parts)
        self.state: list[Hashable] = []  # when the checksums were last equal


class WeightGuard:
    """Watches the weights of one local model. It holds the modules weakly."""

    def __init__(self, label: str, backups: Sequence[Container[str]] = ()):
        """label names the model in errors. backups have the names of the weights that ComfyUI itself has patched."""
        self._label, self._backups = label, backups
        self._slots: list[_Slot] = []
        # Each module's own parameters and buffers. A redirected module shows those of its copy.
        self._tables: weakref.WeakKeyDictionary[torch.nn.Module, tuple[Any, Any]] = weakref.WeakKeyDictionary()
        self._changed = ""  # the name of a changed weight

    @contextlib.contextmanager
    def uploading(self, root: torch.nn.Module, prefix: str = "") -> Iterator[None]:
        """Surrounds the upload of a module's weights, and computes their checksums meanwhile."""
        for path, module in root.named_modules(prefix=prefix):
            self._tables[module] = module._parameters, module._buffers
            for key, t in (*module._parameters.items(), *module._buffers.items()):
                if key not in module._non_persistent_buffers_set and (parts := _list_parts(t)):
                    self._slots.append(_Slot(f"{path}.{key}".lstrip("."), module, key, parts))
        with _computing_checksums([slot.uploaded for slot in self._slots], threads=1) as checksums:
            yield
        for slot, found in zip(self._slots, checksums):
            slot.checksums, slot.state = found, list(map(_describe, slot.uploaded))

    def check(self, is_last: bool) -> None:
        """Raises an error if a weight has changed. is_last marks the end of a run."""
        with weights_state.weight_guard_lock, calls.unrecorded():
            if not self._changed:
                self._changed = self._find_change(is_last)
        if self._changed:
            raise NeedsLocalModel(
                f"Run on the cluster (distorch): a node has changed the weight {self._changed} of the {self._label} "
                "after its upload; queue the prompt again to upload the new values, or bypass this node if the weight "
                "changes in every prompt"
            )

    def has_refused(self) -> bool:
        """Returns whether a check has failed. All later checks then fail too."""
        return bool(self._changed)

    def _find_change(self, is_last: bool) -> str:
        suspects = {}
        for slot in self._slots:
            parts = self._find_parts(slot)
            if _count_writes(slot.uploaded) != slot.writes:  # the call may have undone its write
                return slot.name
            if list(map(_describe, parts)) != slot.state or is_last and not all(map(dirty_flags.is_clean, parts)):
                suspects[slot] = parts
        suspects = {s: parts for s, parts in suspects.items() if not any(s.name in names for names in self._backups)}
        with _computing_checksums(list(suspects.values()), THREADS) as checksums:
            pass
        for (slot, parts), found in zip(suspects.items(), checksums):
            if found != slot.checksums:
                return slot.name
            slot.state = list(map(_describe, parts))
        return ""

    def _find_parts(self, slot: _Slot) -> list[torch.Tensor]:
        if (module := slot.module()) is None:
            return slot.uploaded
        parameters, buffers = self._tables[module]
        return _list_parts(parameters.get(slot.key, buffers.get(slot.key)))


def _list_parts(t: Any) -> list[torch.Tensor]:
    """Returns the plain tensors that hold a weight's values."""
    if type(t) in (torch.Tensor, torch.nn.Parameter):
        return [t] if t.layout is torch.strided and t.numel() and not t.is_meta else []
    return _list_parts(t._qdata) + _list_parts(getattr(t._params, "scale", None)) if hasattr(t, "_qdata") else []


def _count_writes(parts: list[torch.Tensor]) -> int:
    return sum(memory.recorded_writes for memory in map(dirty_flags.find_memory, parts) if memory)


def _describe(t: torch.Tensor) -> Hashable:
    """Returns the facts about a tensor that are cheap enough to read in every call."""
    sample = None
    if not dirty_flags.is_clean(t):
        is_cheap = t.device == calls.CPU and t.is_contiguous()
        sample = repr(t.view(-1)[:: t.numel() // SAMPLED_ELEMENTS | 1].tolist()) if is_cheap else ""
    return dirty_flags.find_memory(t), dirty_flags.describe_view(t), sample


@contextlib.contextmanager
def _computing_checksums(weights: list[list[torch.Tensor]], threads: int) -> Iterator[list[list[Hashable]]]:
    """Yields a list, which has the checksums of each weight's parts after the context's end."""
    tensors = [t for parts in weights for t in parts]
    known = {id(t): dirty_flags.find_checksum(t) for t in tensors}
    results: list[list[Hashable]] = []
    with dirty_flags.reading(tensors), contextlib.ExitStack() as stack:
        pool = ThreadPoolExecutor(threads, "distorch-checksum")
        stack.callback(pool.shutdown, cancel_futures=True)
        pending = [(t, pool.submit(compute_checksum, t)) for t in tensors if known[id(t)] is None]
        yield results
        for t, future in pending:
            known[id(t)] = future.result()
            dirty_flags.store_checksum(t, known[id(t)])
    results += ([known[id(t)] for t in parts] for parts in weights)
